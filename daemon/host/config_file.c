#include "daemon/host/config_file.h"

#include "daemon/host/config.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pwd.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define USER_MAX 64

static const char *user_name(uid_t uid, char ret[USER_MAX])
{
    char buffer[4096];
    struct passwd entry;
    struct passwd *found = NULL;

    if (getpwuid_r(uid, &entry, buffer, sizeof(buffer), &found) == 0 && found != NULL) {
        (void)snprintf(ret, USER_MAX, "%s", found->pw_name);
    } else {
        (void)snprintf(ret, USER_MAX, "%u", (unsigned)uid);
    }
    return ret;
}

/* Cuts @path after the first directory that we may not enter. False if there is none. */
static bool cut_at_closed_directory(char *path)
{
    for (char *slash = strchr(path + 1, '/'); slash != NULL; slash = strchr(slash + 1, '/')) {
        *slash = '\0';
        if (faccessat(AT_FDCWD, path, X_OK, AT_EACCESS) != 0) {
            return true;
        }
        *slash = '/';
    }
    return false;
}

void config_file_explain(const char *path, int code, bool secret, char ret[CONFIG_FILE_WHY_MAX])
{
    char part[PATH_MAX] = "";
    char user[USER_MAX];
    char owner[USER_MAX];
    char remedy[USER_MAX + 16] = "chmod o+x";
    struct stat status;

    (void)snprintf(ret, CONFIG_FILE_WHY_MAX, "%s", strerror(code));
    if (code != EACCES) {
        return;
    }
    (void)snprintf(part, sizeof(part), "%s", path);
    user_name(geteuid(), user);
    const bool closed = cut_at_closed_directory(part);
    if (stat(part, &status) != 0) {
        (void)snprintf(ret, CONFIG_FILE_WHY_MAX,
                       "Permission denied: user %s may not follow the symbolic link %.255s; try: "
                       "namei -l %.255s",
                       user, part, part);
        return;
    }
    if (!closed && secret) {
        (void)snprintf(remedy, sizeof(remedy),
                       status.st_uid == geteuid() ? "chmod 600" : "chown %s", user);
    } else if (!closed) {
        (void)snprintf(remedy, sizeof(remedy), "chmod a+rX");
    }
    (void)snprintf(
        ret, CONFIG_FILE_WHY_MAX,
        "Permission denied: user %s may not %s %.255s (owner %s, mode %04o); try: %s %.255s", user,
        closed ? "enter" : "read", part, user_name(status.st_uid, owner),
        (unsigned)status.st_mode & 07777U, remedy, part);
}

static int take_text_error(struct config_file *file, int r)
{
    if (r < 0) {
        (void)snprintf(file->why, sizeof(file->why), "%s", file->text.error);
    }
    return r;
}

int config_file_read(struct config_file *file, const char *path, bool secret)
{
    struct stat status = {0};
    const int fd = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK | O_NOCTTY);
    FILE *stream = fd >= 0 && fstat(fd, &status) == 0 ? fdopen(fd, "r") : NULL;
    int r = -errno;

    *file = (struct config_file){.mode = status.st_mode};
    if (stream == NULL) {
        config_file_explain(path, -r, secret, file->why);
        if (fd >= 0) {
            close(fd);
        }
        return r;
    }
    if (S_ISREG(status.st_mode)) {
        r = take_text_error(file, text_file_read(&file->text, stream, CONFIG_FILE_BYTES_MAX,
                                                 CONFIG_FILE_BYTES_MAX));
    } else {
        (void)snprintf(file->why, sizeof(file->why), "it is no file, but a %s",
                       S_ISDIR(status.st_mode) ? "directory" : "device or pipe");
        r = -EINVAL;
    }
    (void)fclose(stream);
    return r;
}

int config_file_normalize(struct config_file *file)
{
    return take_text_error(file, text_file_normalize(&file->text));
}
