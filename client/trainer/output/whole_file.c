#include "client/trainer/output/whole_file.h"

#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* Begins anew: what is at that name was left by somebody who was killed, or is a link that was put
 * there to lead us elsewhere. */
static int fresh_open(const char *fresh, FILE **ret)
{
    int fd;

    unlink(fresh);
    fd = open(fresh, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0666);
    if (fd < 0) {
        return -errno;
    }
    *ret = fdopen(fd, "wb");
    if (!*ret) {
        close(fd);
        unlink(fresh);
        return -ENOMEM;
    }
    return 0;
}

int whole_file_open(struct whole_file *file, const char *path)
{
    size_t length = strlen(path) + sizeof(".new");
    int r;

    *file = (struct whole_file){.path = path, .fresh = malloc(length)};
    if (!file->fresh) {
        return -ENOMEM;
    }
    snprintf(file->fresh, length, "%s.new", path);
    r = fresh_open(file->fresh, &file->stream);
    if (r < 0) {
        free(file->fresh);
    }
    return r;
}

int whole_file_try(const char *path)
{
    struct whole_file file;
    struct stat status;
    int r;

    if (lstat(path, &status) == 0 && S_ISDIR(status.st_mode)) {
        return -EISDIR; /* it could be written, but not moved there */
    }
    /* Likewise over a file that we may not remove, as that of another user in a sticky folder. This
     * asks the kernel, which looks at that first, and then removes nothing but a folder. */
    if (rmdir(path) < 0 && errno == EPERM) {
        return -EPERM;
    }
    r = whole_file_open(&file, path);
    if (r < 0) {
        return r;
    }
    whole_file_close(&file, -ECANCELED);
    return 0;
}

/* A new name is on the disk only when its folder is. */
static int sync_folder(const char *path)
{
    const char *slash = strrchr(path, '/');
    char *folder = slash ? strndup(path, (size_t)(slash - path) + 1) : strdup(".");
    int fd = folder ? open(folder, O_RDONLY | O_DIRECTORY | O_CLOEXEC) : -1;
    int r = fd < 0 || (fsync(fd) != 0 && errno != EINVAL) ? -errno : 0; /* some have no such call */

    if (fd >= 0) {
        close(fd);
    }
    free(folder);
    return r;
}

/* Whether another writer has begun the same file anew, as the new rank 0 of an elastic job may. */
static bool is_taken_over(const struct whole_file *file)
{
    struct stat own;
    struct stat named;

    return fstat(fileno(file->stream), &own) == 0 && lstat(file->fresh, &named) == 0 &&
           own.st_ino != named.st_ino;
}

int whole_file_close(struct whole_file *file, int r)
{
    /* A full disk may show only here. What is moved is on the disk: else a machine that fails could
     * leave neither the old nor the new. */
    if (r == 0 && (fflush(file->stream) != 0 || fsync(fileno(file->stream)) != 0)) {
        r = -errno;
    }
    if (is_taken_over(file)) {
        (void)fclose(file->stream);
        free(file->fresh);
        return -EBUSY;
    }
    if (fclose(file->stream) != 0 && r == 0) {
        r = -errno;
    }
    if (r == 0 && rename(file->fresh, file->path) < 0) {
        r = -errno;
    }
    if (r < 0) {
        unlink(file->fresh);
    } else {
        r = sync_folder(file->path);
    }
    free(file->fresh);
    return r;
}
