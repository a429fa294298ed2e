/* seqsyncd: one per node. argv -> config -> build -> run -> exit code. */
#include "daemon/driver/driver.h"
#include "daemon/host/config.h"
#include "daemon/host/log.h"
#include "daemon/host/notify.h"
#include "daemon/host/signals.h"
#include "daemon/host/tcp.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/endpoint.h"
#include "daemon/runtime/loop.h"
#include "daemon/runtime/watchdog.h"
#include "daemon/setup.h"
#include "proto/zmq/frame_limit.h"

#include <errno.h>
#include <fcntl.h>
#include <getopt.h>
#include <limits.h>
#include <malloc.h>
#include <poll.h>
#include <seqsync/version.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sysexits.h>
#include <unistd.h>
#include <zmq.h>

#define STATUS_INTERVAL_MS 1000
#define DRAIN_INTERVAL_MS 10
#define STOP_NS (30000 * LOOP_NS_PER_MS) /* that systemd is to allow after the jobs have paused */
#define ZMQ_SOCKETS 65535 /* 1024 nodes with 16 stripes and 2 control sockets each take 36000 */
#define WHY_MAX 1280
#define WAIT_RETRY_MS 250 /* while etcd keeps the daemon from starting */
#define WAIT_TELL_NS (60000 * LOOP_NS_PER_MS)
#define WAIT_READY_NS                                                                              \
    (5000 * LOOP_NS_PER_MS) /* then systemctl returns; systemd would end us at 90 s */
#define WAIT_SAME_BYTES 20
#define TERM_DEADLINE_S 10 /* for libzmq to let go of its last bytes */

static struct setup_options arg_setup;
static int arg_command;      /* the OPTION_ that replaces running the daemon, or 0 */
static const char *arg_path; /* its argument */
static int arg_exit_with_fd = -1;

struct daemon {
    uv_loop_t loop;
    void *zmq;
    struct driver *driver;
    struct signals signals;
    uv_timer_t status_timer;
    uv_timer_t drain_timer;
    uint32_t sigterms;
    uv_poll_t exit_poll;
    bool polls_exit;
    bool stopping;
    bool restarts; /* after the shutdown */
    int listen_fd; /* a copy of the socket that systemd passed, or -1 */
    struct watchdog watchdog;
};

static struct config config;

static void print_help(FILE *out)
{
    fprintf(
        out,
        "usage: seqsyncd [OPTION]...\n"
        "       seqsyncd --init-cluster DIR NAME[=HOST[:PORT]]...\n"
        "Node daemon for sequence-parallel training: plans shards, moves K/V, reduces gradients.\n"
        "\n"
        "  -c, --config FILE         read FILE instead of %s\n"
        "  -s, --set SECTION.KEY=V   set a key, overriding the files and the environment\n"
        "      --check-config        validate the configuration; exit with 0 if valid, else 78\n"
        "      --dump-config         print the effective value and the source of every key\n"
        "      --list-digests        print a digest of every key, for seqctl doctor\n"
        "      --init-cluster DIR    write DIR/NAME.node, with key and member list, for each node\n"
        "      --install-node FILE   install a node file (- for standard input) on this node\n"
        "      --force               let --install-node replace a different key\n"
        "      --user NAME           install and check for user NAME instead of seqsync\n"
        "      --genkey FILE         write a new CURVE secret key to FILE; print the public key\n"
        "      --pubkey FILE         print the public key of a key file or node file\n"
        "      --exit-with-fd FD     shut down when FD reaches end of file\n"
        "      --version             print the version\n"
        "  -h, --help                print this help\n"
        "\n"
        "See seqsyncd(8) and seqsync.conf(5).\n",
        config_file_default);
}

enum {
    OPTION_CHECK = 256,
    OPTION_DUMP,
    OPTION_DIGEST,
    OPTION_GENKEY,
    OPTION_PUBKEY,
    OPTION_INIT_CLUSTER,
    OPTION_INSTALL_NODE,
    OPTION_FORCE,
    OPTION_USER,
    OPTION_EXIT_FD,
    OPTION_VERSION
};

static int usage_error(const char *what, const char *detail)
{
    setup_print(stderr, "error: %s%s", what, detail);
    setup_print(stderr, "  try: seqsyncd --help");
    return EX_USAGE;
}

/* Checks the combination of options and @operands. -1: go on; else the exit status. */
static int check_argv(char **operands)
{
    uid_t uid = 0;
    gid_t gid = 0;

    if (arg_command == OPTION_INIT_CLUSTER &&
        (*operands == NULL || strchr(arg_path, '=') != NULL)) {
        return usage_error("--init-cluster needs a directory, then nodes such as ", "a=10.0.0.1");
    }
    if (arg_command != OPTION_INIT_CLUSTER && *operands != NULL) {
        return usage_error("unexpected argument ", *operands);
    }
    if (arg_command != OPTION_INSTALL_NODE && arg_setup.force) {
        return usage_error("--force needs ", "--install-node");
    }
    for (uint32_t i = 0; arg_command == OPTION_INSTALL_NODE && i < arg_setup.flag_count; i++) {
        if (strncasecmp(arg_setup.flags[i], "peers.listen=", strlen("peers.listen=")) != 0) {
            return usage_error("--install-node stores only --set peers.listen; pass other keys to ",
                               "--init-cluster");
        }
    }
    if (arg_setup.user == NULL) {
        return -1;
    }
    if (arg_command != OPTION_INSTALL_NODE && arg_command != OPTION_CHECK) {
        return usage_error("--user needs ", "--install-node or --check-config");
    }
    if (!setup_find_user(&arg_setup, &uid, &gid)) {
        return usage_error("there is no user ", arg_setup.user);
    }
    return geteuid() != 0 && geteuid() != uid ? usage_error("only root can act as ", arg_setup.user)
                                              : -1;
}

/* -1: go on; else the exit status. */
static int parse_argv(int argc, char **argv)
{
    static const struct option options[] = {
        {"config", required_argument, NULL, 'c'},
        {"set", required_argument, NULL, 's'},
        {"check-config", no_argument, NULL, OPTION_CHECK},
        {"dump-config", no_argument, NULL, OPTION_DUMP},
        {"list-digests", no_argument, NULL, OPTION_DIGEST},
        {"genkey", required_argument, NULL, OPTION_GENKEY},
        {"pubkey", required_argument, NULL, OPTION_PUBKEY},
        {"init-cluster", required_argument, NULL, OPTION_INIT_CLUSTER},
        {"install-node", required_argument, NULL, OPTION_INSTALL_NODE},
        {"force", no_argument, NULL, OPTION_FORCE},
        {"user", required_argument, NULL, OPTION_USER},
        {"exit-with-fd", required_argument, NULL, OPTION_EXIT_FD},
        {"version", no_argument, NULL, OPTION_VERSION},
        {"help", no_argument, NULL, 'h'},
        {NULL, 0, NULL, 0}};
    for (;;) {
        char *end;
        const int option = getopt_long(argc, argv, "c:s:h", options, NULL);
        switch (option) {
        case -1:
            return check_argv(argv + optind);
        case 'c':
            arg_setup.config = optarg;
            break;
        case 's':
            if (arg_setup.flag_count == CONFIG_KEYS_MAX) {
                fprintf(stderr, "error: too many --set\n");
                return EX_USAGE;
            }
            arg_setup.flags[arg_setup.flag_count++] = optarg;
            break;
        case OPTION_CHECK:
            arg_command = arg_command != 0 ? arg_command : option; /* any other command wins */
            break;
        case OPTION_DUMP:
        case OPTION_DIGEST:
        case OPTION_GENKEY:
        case OPTION_PUBKEY:
        case OPTION_INIT_CLUSTER:
        case OPTION_INSTALL_NODE:
            if (arg_command != 0 && arg_command != OPTION_CHECK && arg_command != option) {
                return usage_error("give only one command", "");
            }
            arg_command = option;
            arg_path = optarg;
            break;
        case OPTION_FORCE:
            arg_setup.force = true;
            break;
        case OPTION_USER:
            arg_setup.user = optarg;
            break;
        case OPTION_EXIT_FD:
            arg_exit_with_fd = (int)strtol(optarg, &end, 10);
            if (*optarg == '\0' || *end != '\0' || fcntl(arg_exit_with_fd, F_GETFD) < 0) {
                fprintf(stderr, "error: --exit-with-fd %s: no such descriptor\n", optarg);
                return EX_USAGE;
            }
            break;
        case OPTION_VERSION:
            printf("seqsyncd %s\n", SEQSYNC_VERSION_STRING);
            return EX_OK;
        case 'h':
            print_help(stdout);
            return EX_OK;
        default:
            fprintf(stderr, "  try: seqsyncd --help\n");
            return EX_USAGE;
        }
    }
}

static int generate_key(void)
{
    char public_key[CURVE_KEY_BYTES];
    const int r = curve_generate(arg_path, public_key);

    if (r < 0) {
        fprintf(stderr, "error: cannot write the key to %s: %s\n", arg_path, strerror(-r));
        return EX_CANTCREAT;
    }
    printf("%s\n", public_key);
    return EX_OK;
}

static int print_public_key(void)
{
    char secret[CURVE_KEY_BYTES];
    char public_key[CURVE_KEY_BYTES];
    char why[WHY_MAX] = "this libzmq has no CURVE";

    if (curve_read_secret(arg_path, /* private_only= */ false, secret, why, sizeof(why)) < 0 ||
        zmq_curve_public(public_key, secret) != 0) {
        setup_print(stderr, "error: %s", why);
        return EX_NOINPUT;
    }
    printf("%s\n", public_key);
    return EX_OK;
}

static int run_command(char **operands)
{
    switch (arg_command) {
    case OPTION_GENKEY:
        return generate_key();
    case OPTION_PUBKEY:
        return print_public_key();
    case OPTION_INIT_CLUSTER:
        return setup_init_cluster(&arg_setup, arg_path, operands, &config);
    case OPTION_INSTALL_NODE:
        return setup_install_node(&arg_setup, arg_path, &config);
    case OPTION_DUMP:
        return setup_dump_config(&arg_setup, &config, config_dump);
    case OPTION_DIGEST:
        return setup_dump_config(&arg_setup, &config, config_write_digests);
    default:
        return setup_check_config(&arg_setup, &config);
    }
}

/* ---- run ---- */

static void daemon_on_closed(void *ctx)
{
    struct daemon *daemon = ctx;

    uv_stop(&daemon->loop);
}

static void daemon_stop(struct daemon *daemon, const char *why)
{
    daemon->restarts = false;
    if (daemon->stopping) {
        return;
    }
    daemon->stopping = true;
    log_msg(LOG_LEVEL_NOTICE, "%s: shutting down", why);
    (void)notify_stopping();
    driver_close(daemon->driver, daemon_on_closed, daemon);
}

static void daemon_on_drain(uv_timer_t *timer)
{
    struct daemon *daemon = timer->data;

    if (daemon->stopping || driver_drain(daemon->driver)) {
        uv_timer_stop(timer);
        daemon_stop(daemon, "SIGTERM");
    }
}

/*
 * Stops once the running turns have ended. A second SIGTERM gives up the late jobs, but lets those
 * pause that have gone on meanwhile. A third stops at once.
 */
static void daemon_drain(struct daemon *daemon)
{
    daemon->sigterms++;
    if (daemon->stopping || daemon->sigterms > 2) {
        daemon_stop(daemon, "SIGTERM");
        return;
    }
    if (daemon->sigterms == 2) {
        driver_drain_force(daemon->driver);
        return;
    }
    const uint64_t longest_ns = driver_drain_begin(daemon->driver);
    if (driver_drain(daemon->driver)) {
        daemon_stop(daemon, "SIGTERM");
        return;
    }
    const char *job = driver_awaited_job(daemon->driver);
    if (job != NULL) {
        log_msg(LOG_LEVEL_NOTICE, "SIGTERM: waiting up to %.0f s for job %s to end its turns",
                (double)config.drain_ns * 1e-9, job);
    }
    (void)notify_extend_ns(longest_ns + STOP_NS);
    uv_timer_start(&daemon->drain_timer, daemon_on_drain, DRAIN_INTERVAL_MS, DRAIN_INTERVAL_MS);
}

static void daemon_on_restart(void *ctx)
{
    struct daemon *daemon = ctx;

    daemon->stopping = true;
    daemon->restarts = daemon->sigterms == 0;
    log_msg(LOG_LEVEL_NOTICE, "the member list has changed: restarting");
    (void)notify_reloading();
    driver_close(daemon->driver, daemon_on_closed, daemon);
}

static void exit_at_once(int signum)
{
    (void)signum;
    notify_waiting_end();
    _exit(EX_OK);
}

/* For times in which the loop does not run, and no job does. */
static void handle_signals_directly(void)
{
    (void)signal(SIGTERM, exit_at_once);
    (void)signal(SIGINT, exit_at_once);
    (void)signal(SIGHUP, SIG_IGN);
    (void)signal(SIGUSR1, SIG_IGN);
    (void)signal(SIGPIPE, SIG_IGN);
}

static void daemon_on_signal(void *ctx, int signum)
{
    struct daemon *daemon = ctx;
    struct driver_health health;

    switch (signum) {
    case SIGTERM:
        daemon_drain(daemon);
        return;
    case SIGINT:
        daemon_stop(daemon, "SIGINT");
        return;
    case SIGHUP:
        log_msg(LOG_LEVEL_NOTICE,
                "SIGHUP: no setting can be changed while running; restart to apply a new config");
        return;
    default:
        driver_health(daemon->driver, &health);
        log_msg(LOG_LEVEL_NOTICE,
                "state: %u jobs, %u workers, %u of %u peers up, %u lane jobs pending", health.jobs,
                health.workers, health.peers_up, health.peers,
                health.lanes[LANE_SUMS].pending + health.lanes[LANE_REST].pending +
                    health.lanes[LANE_FREES].pending);
    }
}

static void daemon_on_exit_fd(uv_poll_t *poll, int status, int events)
{
    struct daemon *daemon = poll->data;
    char byte;

    (void)events;
    if (status < 0 || read(arg_exit_with_fd, &byte, 1) <= 0) {
        uv_poll_stop(poll);
        daemon_stop(daemon, "the parent is gone");
    }
}

static void daemon_on_status(uv_timer_t *timer)
{
    struct daemon *daemon = timer->data;
    struct driver_health health;

    driver_health(daemon->driver, &health);
    if (watchdog_is_due(&daemon->watchdog, health.lanes, loop_now_ns())) {
        (void)notify_watchdog();
    }
    (void)notify_status("%u jobs, %u workers, %u/%u peers", health.jobs, health.workers,
                        health.peers_up, health.peers);
}

static int start_fail_try(const char *what, const char *why, const char *hint, int status)
{
    setup_print(stderr, "error: seqsyncd cannot start: %s", what);
    setup_print(stderr, "  %s", why);
    setup_print(stderr, "  try: %s", hint);
    fflush(stderr);
    /* Threads and half-open sockets are in unknown states; the kernel cleans up better than we
     * could. */
    _exit(status);
}

static int start_fail(const char *what, const char *why, int status)
{
    return start_fail_try(what, why, "seqsyncd --check-config", status);
}

/* Systemd makes the folder of the sockets before it starts us; who starts us otherwise should not
 * need to know of it. Its mode is that of systemd: who may connect is up to the sockets' own. */
static void open_runtime_dir(void)
{
    const char *path = config.runtime_dir;
    char why[CONFIG_TEXT_MAX + 64];
    char hint[CONFIG_TEXT_MAX + 64];
    const mode_t mask = umask(0022);
    const int r = mkdir(path, 0755) == 0 ? 0 : -errno;

    umask(mask);
    if (r == 0 || r == -EEXIST || access(path, F_OK) == 0) {
        return;
    }
    if (strncmp(config.worker_socket, path, strlen(path)) != 0 &&
        strstr(config.admin_endpoint, path) == NULL) {
        return; /* nothing would be in it */
    }
    if (r == -ENOENT) {
        snprintf(why, sizeof(why), "its folder %.*s does not exist, nor the one above it",
                 CONFIG_TEXT_MAX, path);
    } else {
        snprintf(why, sizeof(why), "its folder %s does not exist, and making it failed: %s", path,
                 strerror(-r));
    }
    snprintf(hint, sizeof(hint), "mkdir -p %s, or systemctl start seqsyncd, which makes it", path);
    start_fail_try("no folder for the sockets", why, hint, r == -EACCES ? EX_NOPERM : EX_OSERR);
}

static int exit_status_of(int r)
{
    switch (r) {
    case -EPERM:
    case -EINVAL:
        return EX_CONFIG;
    case -EACCES:
        return EX_NOPERM;
    case -EADDRINUSE:
        return EX_TEMPFAIL;
    default:
        return EX_OSERR;
    }
}

static void open_fail(int r, const char *why)
{
    const char *hint =
        r == -EADDRINUSE ? "is another seqsyncd running? ss -ltxnp" : "seqsyncd --check-config";

    start_fail_try(strerror(-r), why, hint, exit_status_of(r));
}

/* Waits until etcd answers and lists this node. */
static void join_cluster(void)
{
    char why[WHY_MAX];
    char told[WHY_MAX] = "";
    uint64_t told_ns = 0;
    uint64_t ready_ns = loop_now_ns() + WAIT_READY_NS;
    int r;

    handle_signals_directly();
    while ((r = driver_join(&config, why, sizeof(why))) == -EAGAIN) {
        struct pollfd parent = {.fd = arg_exit_with_fd, .events = POLLIN};
        /* The end of the text may hold a time. */
        if (strncmp(why, told, WAIT_SAME_BYTES) != 0 || loop_now_ns() - told_ns > WAIT_TELL_NS) {
            log_msg(LOG_LEVEL_WARNING, "waiting to start: %s", why);
            (void)notify_status("waiting to start: %s", why);
            notify_waiting(config.admin_endpoint, why);
            memcpy(told, why, sizeof(told));
            told_ns = loop_now_ns();
        }
        if (loop_now_ns() >= ready_ns) {
            ready_ns = UINT64_MAX;
            (void)notify_ready();
        }
        (void)notify_watchdog();
        if (poll(&parent, 1, WAIT_RETRY_MS) > 0) {
            exit_at_once(0);
        }
    }
    notify_waiting_end();
    if (r < 0) {
        char *remedy = strstr(why, "; try: ");
        if (remedy != NULL) {
            *remedy = '\0';
        }
        start_fail_try("[cluster] etcd", why,
                       remedy != NULL ? remedy + strlen("; try: ") : "seqsync.conf(5)", EX_CONFIG);
    }
}

/* Sockets, pidfds and memfds grow with workers and peers: as many as the machine lets us have. The
 * daemon uses no select(), which is what the low soft limit is for. */
static void raise_descriptor_limit(void)
{
    struct rlimit limit;

    if (getrlimit(RLIMIT_NOFILE, &limit) == 0 && limit.rlim_cur < limit.rlim_max) {
        limit.rlim_cur = limit.rlim_max;
        (void)setrlimit(RLIMIT_NOFILE, &limit);
    }
}

/* The kernel applies the limit on file sizes to memfds too. Beyond the hard limit, an allocation
 * must fail with EFBIG instead of ending the daemon. */
static void raise_file_size_limit(void)
{
    struct rlimit limit;

    (void)signal(SIGXFSZ, SIG_IGN);
    if (getrlimit(RLIMIT_FSIZE, &limit) == 0 && limit.rlim_cur < limit.rlim_max) {
        limit.rlim_cur = limit.rlim_max;
        (void)setrlimit(RLIMIT_FSIZE, &limit);
    }
}

/* Frames come and go by the thousand, each of a MiB: memory that went back to the kernel would have
 * to be mapped and cleared again for the next. What is larger is still mapped by itself. */
static void keep_freed_memory(void)
{
    (void)mallopt(M_MMAP_THRESHOLD, 2 << 20);
    (void)mallopt(M_TRIM_THRESHOLD, 64 << 20);
}

static void keep_keys_out_of_core_dumps(void)
{
    (void)prctl(PR_SET_DUMPABLE, 0);
    (void)setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
}

static void log_warning(const char *text)
{
    log_msg(LOG_LEVEL_WARNING, "%s", text);
}

static void daemon_open(struct daemon *daemon)
{
    char why[WHY_MAX];
    int listen_fd = -1;
    int r = uv_loop_init(&daemon->loop);

    if (r < 0) {
        start_fail("no event loop", uv_strerror(r), EX_OSERR);
    }
    frame_limit_on_drop(log_warning);
    daemon->zmq = zmq_ctx_new();
    if (daemon->zmq == NULL) {
        start_fail("no ZeroMQ context", zmq_strerror(zmq_errno()), EX_OSERR);
    }
    if (zmq_ctx_set(daemon->zmq, ZMQ_IO_THREADS, (int)config.io_threads) != 0 ||
        zmq_ctx_set(daemon->zmq, ZMQ_MAX_SOCKETS, ZMQ_SOCKETS) != 0) {
        start_fail("ZeroMQ cannot be set up", zmq_strerror(zmq_errno()), EX_OSERR);
    }
    if (notify_take_listen_fd(&listen_fd) < 0) {
        start_fail("socket activation", "systemd passed something else than one SEQPACKET socket",
                   EX_CONFIG);
    }
    daemon->listen_fd = listen_fd >= 0 ? fcntl(listen_fd, F_DUPFD_CLOEXEC, listen_fd + 1) : -1;
    /* The helpers' threads are born with all signals blocked: none interrupts their calls, and all
     * come to this thread. */
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    r = driver_new(&daemon->loop, daemon->zmq, &config, listen_fd, &daemon->driver, why,
                   sizeof(why));
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (r < 0) {
        open_fail(r, why);
    }
    driver_on_restart(daemon->driver, daemon_on_restart, daemon);
    r = signals_open(&daemon->signals, &daemon->loop, daemon_on_signal, daemon);
    if (r < 0) {
        start_fail("no signals", uv_strerror(r), EX_OSERR);
    }
    uv_timer_init(&daemon->loop, &daemon->status_timer);
    daemon->status_timer.data = daemon;
    uv_timer_init(&daemon->loop, &daemon->drain_timer);
    daemon->drain_timer.data = daemon;
    daemon->watchdog.interval_ns = notify_watchdog_interval_ns();
    const uint64_t watchdog_ms = daemon->watchdog.interval_ns / 4 / LOOP_NS_PER_MS + 1;
    const uint64_t ms = daemon->watchdog.interval_ns != 0 && watchdog_ms < STATUS_INTERVAL_MS
                            ? watchdog_ms
                            : STATUS_INTERVAL_MS;
    uv_timer_start(&daemon->status_timer, daemon_on_status, ms, ms);
    if (arg_exit_with_fd >= 0) {
        r = uv_poll_init(&daemon->loop, &daemon->exit_poll, arg_exit_with_fd);
        if (r < 0) {
            start_fail("--exit-with-fd", uv_strerror(r), EX_USAGE);
        }
        daemon->exit_poll.data = daemon;
        daemon->polls_exit = true;
        uv_poll_start(&daemon->exit_poll, UV_READABLE | UV_DISCONNECT, daemon_on_exit_fd);
    }
}

/* A link within this machine has no queue that it would matter in. */
static void look_at_links(void)
{
    char address[ENDPOINT_MAX];
    const char *why;
    bool local;

    if (config.member_count > 1 && tcp_forgets_when_idle(tcp_slow_start_of_machine) &&
        endpoint_resolve(config.members[config.node].endpoint, address, &local, &why) == 0 &&
        !local) {
        log_msg(LOG_LEVEL_NOTICE,
                "links to other nodes begin each step slowly: this kernel lets connections that "
                "were idle start anew; try: sysctl -w net.ipv4.tcp_slow_start_after_idle=0");
    }
}

static void print_leftover(void *ctx, const char *type, bool closing)
{
    (void)ctx;
    log_msg(LOG_LEVEL_ERROR, "a handle of type %s was left open at exit%s", type,
            closing ? " (closing)" : "");
}

static int daemon_finish(struct daemon *daemon)
{
    /* libzmq may hang here if one of its pipes is stuck: a deadline by SIGALRM, whose default is to
     * end the process. */
    alarm(TERM_DEADLINE_S);
    zmq_ctx_term(daemon->zmq);
    alarm(0);
    driver_free(daemon->driver);
    signals_close(&daemon->signals);
    if (daemon->restarts) {
        handle_signals_directly();
    }
    uv_close((uv_handle_t *)&daemon->status_timer, NULL);
    uv_close((uv_handle_t *)&daemon->drain_timer, NULL);
    if (daemon->polls_exit) {
        uv_close((uv_handle_t *)&daemon->exit_poll, NULL);
    }
    for (int turn = 0; turn < 10 && uv_loop_alive(&daemon->loop); turn++) {
        uv_run(&daemon->loop, UV_RUN_NOWAIT);
    }
    if (loop_leftovers(&daemon->loop, print_leftover, NULL) > 0 ||
        uv_loop_close(&daemon->loop) != 0) {
        return EX_SOFTWARE;
    }
    log_msg(LOG_LEVEL_NOTICE, "stopped");
    return EX_OK;
}

/* Replaces the process, which keeps its ID, by a new daemon. */
static int execute_again(const struct daemon *daemon, const char *program, char **argv)
{
    if (daemon->listen_fd >= 0) {
        notify_pass_listen_fd(daemon->listen_fd);
    }
    execv(program, argv);
    log_msg(LOG_LEVEL_ERROR, "cannot execute %s again: %s", program, strerror(errno));
    return EX_OSERR;
}

int main(int argc, char **argv)
{
    static struct daemon daemon;
    static char program[PATH_MAX]; /* found now, since an upgrade may replace the file */
    int status = parse_argv(argc, argv);

    if (status >= 0) {
        return status;
    }
    if (arg_command != 0) {
        keep_keys_out_of_core_dumps();
        return run_command(argv + optind);
    }
    status = setup_load_config(&arg_setup, &config);
    if (status != EX_OK) {
        return status;
    }
    if (config.secret_key_file[0] != '\0' || config.etcd_key_file[0] != '\0') {
        keep_keys_out_of_core_dumps();
    }
    umask(0077);
    raise_descriptor_limit();
    raise_file_size_limit();
    keep_freed_memory();
    log_set_level((enum log_level)config.log_level);
    if (realpath("/proc/self/exe", program) == NULL) {
        snprintf(program, sizeof(program), "%s", argv[0]);
    }
    open_runtime_dir();
    join_cluster();
    daemon_open(&daemon);
    log_msg(LOG_LEVEL_NOTICE, "seqsyncd %s: %s, node %u of %u, workers at %s",
            SEQSYNC_VERSION_STRING, config.node_name, config.node + 1, config.member_count,
            config.worker_socket);
    look_at_links();
    (void)notify_ready();
    uv_run(&daemon.loop, UV_RUN_DEFAULT);
    if (daemon.restarts) {
        handle_signals_directly();
        uv_run(&daemon.loop, UV_RUN_NOWAIT); /* a SIGTERM that came just before */
    }
    status = daemon_finish(&daemon);
    return daemon.restarts ? execute_again(&daemon, program, argv) : status;
}
