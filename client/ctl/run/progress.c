#include "client/ctl/run/progress.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

/* The path is empty, and names no file, if the run has no directory. */
static const char *progress_path(const struct rundir *dir, char out[RUNDIR_PATH_MAX], uint32_t rank)
{
    snprintf(out, RUNDIR_PATH_MAX, "%s/progress-%u", dir->path, rank);
    return dir->path[0] ? out : "";
}

struct progress progress_read(const struct rundir *dir, uint32_t rank)
{
    struct progress progress = {0};
    char path[RUNDIR_PATH_MAX];
    char text[32] = "";
    const int fd = open(progress_path(dir, path, rank), O_RDONLY | O_CLOEXEC);

    if (fd < 0) {
        return progress;
    }
    if (read(fd, text, sizeof(text) - 1) > 0) {
        char *rest;

        progress.steps = strtoull(text, &rest, 10);
        progress.phase = strtoull(rest, NULL, 10);
    }
    close(fd);
    return progress;
}

void progress_remove(const struct rundir *dir, uint32_t rank)
{
    char path[RUNDIR_PATH_MAX];

    unlink(progress_path(dir, path, rank));
}

bool progress_is_before(struct progress first, struct progress second)
{
    return first.steps != second.steps ? first.steps < second.steps : first.phase < second.phase;
}

struct progress progress_max(struct progress first, struct progress second)
{
    return progress_is_before(first, second) ? second : first;
}

void progress_allow_restart(const struct rundir *dir, bool is_allowed)
{
    char path[RUNDIR_PATH_MAX];

    if (!dir->path[0]) {
        return;
    }
    snprintf(path, sizeof(path), "%s/may-restart", dir->path);
    if (!is_allowed) {
        unlink(path);
        return;
    }
    const int fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    if (fd >= 0) {
        close(fd);
    }
}
