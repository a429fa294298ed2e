#include "daemon/host/notify.h"

#include "daemon/base/err.h"
#include "daemon/host/log.h"
#include "proto/wire.h"

#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <systemd/sd-daemon.h>
#include <time.h>
#include <unistd.h>

#define STATUS_MAX 512

static char waiting_path[PATH_MAX];
static int waiting_fd = -1;

static int notify_send(const char *state)
{
    int r = sd_notify(/* unset_environment= */ 0, state);
    return r < 0 ? err_origin(r) : 0;
}

int notify_ready(void)
{
    return err_trace(notify_send("READY=1"));
}

int notify_reloading(void)
{
    struct timespec now;
    char state[96];
    clock_gettime(CLOCK_MONOTONIC, &now);
    /* The time is asked for by Type=notify-reload of later versions, and harmless before. */
    snprintf(state, sizeof(state), "RELOADING=1\nMONOTONIC_USEC=%llu",
             (unsigned long long)now.tv_sec * 1000000ull +
                 (unsigned long long)now.tv_nsec / 1000ull);
    return err_trace(notify_send(state));
}

int notify_stopping(void)
{
    return err_trace(notify_send("STOPPING=1"));
}

int notify_status(const char *format, ...)
{
    char state[STATUS_MAX] = "STATUS=";
    va_list args;
    va_start(args, format);
    int n = vsnprintf(state + 7, sizeof(state) - 7, format, args);
    va_end(args);
    if (n < 0) {
        return err_origin(-EINVAL);
    }
    /* A newline would begin another assignment. */
    for (char *c = state; *c != '\0'; c++) {
        if (*c == '\n') {
            *c = ' ';
        }
    }
    return err_trace(notify_send(state));
}

int notify_watchdog(void)
{
    return err_trace(notify_send("WATCHDOG=1"));
}

int notify_extend_ns(uint64_t ns)
{
    char state[64];
    snprintf(state, sizeof(state), "EXTEND_TIMEOUT_USEC=%llu", (unsigned long long)(ns / 1000));
    return err_trace(notify_send(state));
}

void notify_waiting(const char *admin_endpoint, const char *why)
{
    if (waiting_fd < 0 && strncmp(admin_endpoint, "ipc://", 6) == 0) {
        snprintf(waiting_path, sizeof(waiting_path), "%s" WIRE_ADMIN_WAITING_SUFFIX,
                 admin_endpoint + 6);
        waiting_fd = open(waiting_path, O_WRONLY | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0644);
    }
    if (waiting_fd >= 0 &&
        (fchmod(waiting_fd, 0644) != 0 || pwrite(waiting_fd, why, strlen(why) + 1, 0) < 0 ||
         flock(waiting_fd, LOCK_SH) != 0)) {
        log_msg(LOG_LEVEL_NOTICE, "cannot write %s: %s", waiting_path, strerror(errno));
    }
}

void notify_waiting_end(void)
{
    if (waiting_fd >= 0) {
        (void)unlink(waiting_path);
        close(waiting_fd);
        waiting_fd = -1;
    }
}

uint64_t notify_watchdog_interval_ns(void)
{
    uint64_t usec = 0;
    if (sd_watchdog_enabled(/* unset_environment= */ 0, &usec) <= 0) {
        return 0;
    }
    return usec * 1000 / 2;
}

int notify_take_listen_fd(int *ret_fd)
{
    int count = sd_listen_fds(/* unset_environment= */ 1);
    if (count < 0) {
        return err_origin(count);
    }
    if (count == 0) {
        *ret_fd = -1;
        return 0;
    }
    /* More than one, or another kind, is a wrong socket unit: better said than half obeyed. */
    if (count != 1 || sd_is_socket(SD_LISTEN_FDS_START, AF_UNIX, SOCK_SEQPACKET,
                                   /* listening= */ 1) <= 0) {
        return err_origin(-EINVAL);
    }
    *ret_fd = SD_LISTEN_FDS_START;
    return 0;
}

void notify_pass_listen_fd(int fd)
{
    char pid[16];
    snprintf(pid, sizeof(pid), "%d", (int)getpid());
    if (dup2(fd, SD_LISTEN_FDS_START) >= 0 && setenv("LISTEN_PID", pid, 1) == 0) {
        (void)setenv("LISTEN_FDS", "1", 1);
    }
}
