/* Digests that tell apart data which ranks read each for itself: FNV-1a. Not against forgery. */
#ifndef SEQSYNC_CLIENT_TRAINER_DIGEST_H
#define SEQSYNC_CLIENT_TRAINER_DIGEST_H

#include <stddef.h>
#include <stdint.h>

#define DIGEST_OF_NOTHING 14695981039346656037u

/* The digest of what @digest is of, and bytes[count] behind it. */
static inline uint64_t digest_add(uint64_t digest, const uint8_t *bytes, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        digest = (digest ^ bytes[i]) * 1099511628211u;
    }
    return digest;
}

/*
 * Of a file's size and bytes; of more than 16 MiB, of pieces from all over it, since a film may
 * take minutes to read. 0: it is no regular file, and may be read only once. Negative errno.
 */
int digest_file(const char *path, uint64_t *ret);

#endif
