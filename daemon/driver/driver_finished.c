/*
 * The elastic jobs that have ended, for a coordinator without etcd: after its restart, a worker
 * that was away must not train such a job again. Each is an empty file finished/UID.NAME in
 * [node] state-dir. The files are not synced, since that could stall the loop for seconds.
 */
#include "daemon/driver/driver_private.h"
#include "daemon/host/log.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define FINISHED_MAX 400 /* the engine has records for these beside those of live jobs */

static void find_folder(const struct driver *driver, char ret[PATH_MAX])
{
    (void)snprintf(ret, PATH_MAX, "%s/finished", driver->config->state_dir);
}

/* The job's name in a file name, or NULL. */
static const char *parse(const char *file, uint32_t *ret_uid)
{
    char *end = NULL;

    *ret_uid = (uint32_t)strtoul(file, &end, 10);
    return end != file && *end == '.' && strlen(end + 1) <= SEQSYNC_NAME_MAX ? end + 1 : NULL;
}

void driver_finished_load(struct driver *driver)
{
    char path[PATH_MAX];

    find_folder(driver, path);
    DIR *folder = driver->store.client == NULL && driver_conducts(driver) ? opendir(path) : NULL;
    if (folder == NULL) {
        return;
    }
    driver->loads_finished = true;
    for (const struct dirent *entry = NULL; (entry = readdir(folder)) != NULL;) {
        /* No job runs yet, so this only marks the record as ended. */
        struct event event = {.kind = EVENT_CANCEL, .now_ns = driver_now(driver)};
        event.cancel.job = parse(entry->d_name, &event.cancel.uid);
        if (event.cancel.job != NULL) {
            driver_feed(driver, &event);
        }
    }
    driver->loads_finished = false;
    closedir(folder);
}

static void drop_oldest(DIR *folder)
{
    char oldest[NAME_MAX + 1] = "";
    double oldest_time = 0;
    uint32_t count = 0;

    for (const struct dirent *entry = NULL; (entry = readdir(folder)) != NULL;) {
        struct stat status;
        uint32_t uid = 0;
        if (parse(entry->d_name, &uid) == NULL ||
            fstatat(dirfd(folder), entry->d_name, &status, AT_SYMLINK_NOFOLLOW) != 0) {
            continue;
        }
        const double time = (double)status.st_mtim.tv_sec + (double)status.st_mtim.tv_nsec * 1e-9;
        if (count++ == 0 || time < oldest_time) {
            oldest_time = time;
            (void)snprintf(oldest, sizeof(oldest), "%s", entry->d_name);
        }
    }
    if (count >= FINISHED_MAX) {
        (void)unlinkat(dirfd(folder), oldest, 0);
    }
}

/* Like mkdir -p. */
static DIR *make_folder(char *path)
{
    for (char *slash = strchr(path + 1, '/'); slash != NULL; slash = strchr(slash + 1, '/')) {
        *slash = '\0';
        (void)mkdir(path, 0700);
        *slash = '/';
    }
    return mkdir(path, 0700) == 0 || errno == EEXIST ? opendir(path) : NULL;
}

void driver_finished_note(const struct driver *driver, const struct job_record *record,
                          bool finished)
{
    char path[PATH_MAX];
    char name[SEQSYNC_NAME_MAX + 16];

    if (driver->loads_finished) {
        return;
    }
    find_folder(driver, path);
    (void)snprintf(name, sizeof(name), "%u.%s", record->uid, record->name);
    DIR *folder = make_folder(path);
    bool done = folder != NULL && (unlinkat(dirfd(folder), name, 0) == 0 || errno == ENOENT);
    if (done && finished) {
        drop_oldest(folder);
        const int fd = openat(dirfd(folder), name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
        done = fd >= 0 && close(fd) == 0;
    }
    if (!done) {
        log_msg(LOG_LEVEL_WARNING,
                "cannot note in %s whether job %s has ended: %s; check [node] state-dir", path,
                record->name, strerror(errno));
    }
    if (folder != NULL) {
        closedir(folder);
    }
}
