#include "client/ctl/common/find.h"

#include "client/ctl/common/error.h"
#include "proto/wire.h"

#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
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

/* The sockets of the Python package and of seqctl run. */
static const char *const names[] = {"seqsync-*/admin.sock", "seqsync-run.*/a.admin"};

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

/* Adds @path if it is this user's, listens, and is not known under another name. */
static void add(struct found_daemons *found, const char *path)
{
    struct stat status;
    struct stat known;

    if (strlen(path) >= FIND_PATH_SIZE || lstat(path, &status) != 0 || status.st_uid != geteuid()) {
        return;
    }
    for (size_t i = 0; i < found->count; i++) {
        if (lstat(found->items[i].path, &known) == 0 && known.st_dev == status.st_dev &&
            known.st_ino == status.st_ino) {
            return;
        }
    }
    if (!is_listening(path)) {
        return;
    }
    struct found_daemon *items = reallocarray(found->items, found->count + 1, sizeof(*items));
    if (items == NULL) {
        found->failed = true;
        return;
    }
    size_t at = found->count++;
    for (; at > 0 && items[at - 1].since < status.st_mtime; at--) {
        items[at] = items[at - 1];
    }
    (void)snprintf(items[at].path, sizeof(items[at].path), "%s", path);
    items[at].since = status.st_mtime;
    found->items = items;
}

static void search_in(const char *base, struct found_daemons *found)
{
    char pattern[PATH_MAX];

    for (size_t i = 0; i < sizeof(names) / sizeof(names[0]); i++) {
        glob_t paths = {0};
        (void)snprintf(pattern, sizeof(pattern), "%s/%s", base, names[i]);
        found->failed |= glob(pattern, 0, NULL, &paths) == GLOB_NOSPACE;
        for (size_t k = 0; k < paths.gl_pathc; k++) {
            add(found, paths.gl_pathv[k]);
        }
        globfree(&paths);
    }
}

/* Whether the last two components of the absolute @path are those of a private daemon. */
static bool has_private_name(const char *path)
{
    const char *slash = memrchr(path, '/', (size_t)(strrchr(path, '/') - path));

    for (size_t i = 0; i < sizeof(names) / sizeof(names[0]) && slash != NULL; i++) {
        if (fnmatch(names[i], slash + 1, 0) == 0) {
            return true;
        }
    }
    return false;
}

/* Reads the kernel's list of sockets, which lacks those of other network namespaces. */
static void search_below(const char *base, struct found_daemons *found)
{
    const size_t length = strlen(base) - (base[strlen(base) - 1] == '/');
    FILE *sockets = fopen("/proc/net/unix", "re");
    char line[PATH_MAX];

    if (sockets == NULL) {
        return;
    }
    while (fgets(line, sizeof(line), sockets) != NULL) {
        line[strcspn(line, "\n")] = '\0';
        const char *path = strchr(line, '/');
        if (path != NULL && strncmp(path, base, length) == 0 && path[length] == '/' &&
            has_private_name(path)) {
            add(found, path);
        }
    }
    (void)fclose(sockets);
}

struct found_daemons find_private(bool widely)
{
    const char *tmp = getenv("TMPDIR");
    const char *runtime = getenv("XDG_RUNTIME_DIR");
    const bool has_tmp = tmp && tmp[0] == '/';
    struct found_daemons found = {0};

    search_in(has_tmp && strlen(tmp) <= TMPDIR_MAX ? tmp : "/tmp", &found);
    if (runtime && runtime[0] == '/') {
        search_in(runtime, &found);
    }
    if (widely) {
        search_below(has_tmp ? tmp : "/", &found);
    }
    return found;
}

bool find_service(const struct ctl *ctl)
{
    char reason[1];

    return is_listening(ctl->admin + strlen(IPC)) ||
           find_reason_to_wait(ctl->admin, reason, sizeof(reason));
}

const char *find_daemon(const struct ctl *ctl)
{
    static struct found_daemon newest;

    if (find_service(ctl)) {
        return ctl->admin;
    }
    const struct found_daemons found = find_private(false);
    if (found.count > 0) {
        newest = found.items[0];
    }
    free(found.items);
    if (found.count > 1) {
        error_note(ctl, "note",
                   "asking the newest of %zu private daemons, %s; --admin selects another",
                   found.count, newest.path);
    } else if (found.count == 1) {
        error_note(ctl, "note", "asking the private daemon at %s", newest.path);
    }
    return found.count > 0 ? newest.path : ctl->admin;
}
