#include "client/ctl/common/find.h"

#include "client/ctl/common/error.h"
#include "proto/wire.h"

#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#define IPC "ipc://"
#define TMPDIR_MAX 64 /* with a longer one, private daemons are in /tmp */

bool find_reason_to_wait(const char *endpoint, char *ret, size_t size)
{
    char path[PATH_MAX];

    if (strncmp(endpoint, IPC, strlen(IPC)) != 0) {
        return false;
    }
    (void)snprintf(path, sizeof(path), "%s" WIRE_ADMIN_WAITING_SUFFIX, endpoint + strlen(IPC));
    const int fd = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK);
    if (fd < 0) {
        return false;
    }
    const bool locked = flock(fd, LOCK_EX | LOCK_NB) != 0; /* else that daemon was killed */
    const ssize_t length = read(fd, ret, size - 1);
    close(fd);
    ret[length > 0 ? length : 0] = '\0';
    return locked;
}

/* Also if it refuses this user, or is too busy to accept. */
static bool is_listening(const char *path)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    const int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);

    if (fd < 0) {
        return false;
    }
    (void)snprintf(address.sun_path, sizeof(address.sun_path), "%s", path);
    const bool listens = connect(fd, (const struct sockaddr *)&address, sizeof(address)) == 0 ||
                         errno == EACCES || errno == EAGAIN;
    close(fd);
    return listens;
}

/* Adds the sockets of the Python package and of seqctl run in @base. */
static void search(const char *base, glob_t *found)
{
    static const char *const names[] = {"seqsync-*/admin.sock", "seqsync-run.*/a.admin"};
    char pattern[PATH_MAX];

    for (size_t i = 0; i < sizeof(names) / sizeof(names[0]); i++) {
        (void)snprintf(pattern, sizeof(pattern), "%s/%s", base, names[i]);
        (void)glob(pattern, found->gl_pathc > 0 ? GLOB_APPEND : 0, NULL, found);
    }
}

const char *find_daemon(const struct ctl *ctl)
{
    static char newest[PATH_MAX];
    const char *tmp = getenv("TMPDIR");
    const char *runtime = getenv("XDG_RUNTIME_DIR");
    glob_t found = {0};
    time_t newest_time = 0;
    unsigned count = 0;

    if (is_listening(ctl->admin + strlen(IPC)) ||
        find_reason_to_wait(ctl->admin, newest, sizeof(newest))) {
        return ctl->admin;
    }
    tmp = tmp && tmp[0] == '/' && strlen(tmp) <= TMPDIR_MAX ? tmp : "/tmp";
    search(tmp, &found);
    if (runtime && runtime[0] == '/' && strcmp(runtime, tmp) != 0) {
        search(runtime, &found);
    }
    for (size_t i = 0; i < found.gl_pathc; i++) {
        struct stat status;
        if (lstat(found.gl_pathv[i], &status) != 0 || status.st_uid != geteuid() ||
            !is_listening(found.gl_pathv[i])) {
            continue;
        }
        if (count++ == 0 || status.st_mtime > newest_time) {
            newest_time = status.st_mtime;
            (void)snprintf(newest, sizeof(newest), "%s", found.gl_pathv[i]);
        }
    }
    globfree(&found);
    if (count > 1) {
        error_note(ctl, "note",
                   "asking the newest of %u private daemons, %s; --admin selects another", count,
                   newest);
    } else if (count == 1) {
        error_note(ctl, "note", "asking the private daemon at %s", newest);
    }
    return count > 0 ? newest : ctl->admin;
}
