#include "client/trainer/data/digest.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>

#define PIECES 256
#define PIECE_BYTES 65536

static int pieces_add(FILE *file, off_t size, uint64_t *digest)
{
    const off_t apart = size / PIECES > PIECE_BYTES ? size / PIECES : PIECE_BYTES;
    uint8_t *piece = malloc(PIECE_BYTES);
    int r = piece ? 0 : -ENOMEM;

    for (off_t at = 0; at < size && r == 0; at += apart) {
        if (fseeko(file, at, SEEK_SET) != 0) {
            r = -errno;
        } else {
            *digest = digest_add(*digest, piece, fread(piece, 1, PIECE_BYTES, file));
            r = ferror(file) ? -EIO : 0;
        }
    }
    free(piece);
    return r;
}

int digest_file(const char *path, uint64_t *ret)
{
    struct stat status;
    uint64_t digest;
    FILE *file;
    int r;

    *ret = 0;
    if (stat(path, &status) != 0) {
        return -errno;
    }
    if (!S_ISREG(status.st_mode)) {
        return 0;
    }
    file = fopen(path, "rbe");
    if (!file) {
        return -errno;
    }
    digest = digest_add(DIGEST_OF_NOTHING, (const uint8_t *)&status.st_size, sizeof(off_t));
    r = pieces_add(file, status.st_size, &digest);
    fclose(file);
    if (r == 0) {
        *ret = digest;
    }
    return r;
}
