/* The checks of what is installed on this node. seqsyncd itself judges its configuration. */
#include "client/ctl/doctor/check.h"
#include "client/ctl/run/child.h"
#include "client/ctl/run/run.h"

#include <dlfcn.h>
#include <errno.h>
#include <libgen.h>
#include <seqsync/version.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define OUTPUT_MAX (1024 * 1024) /* holds the --dump-config of the largest cluster */
#define POLL_US 2000
#define ATTENTION_LIBRARY "libseqsync-attention.so.0"
#define INSTALL_DAEMON "install seqsyncd, or set SEQSYNCD to its path"
#define FIX_CONFIG "correct this as in seqsync.conf(5), then systemctl restart seqsyncd"
#define WARNING "warning: "

static char output[OUTPUT_MAX];

/* Returns the exit status, or -1 after killing the child at the deadline. */
static int wait_for(struct child *child, uint64_t timeout_ns)
{
    for (uint64_t waited_us = 0; waited_us * 1000 < timeout_ns; waited_us += POLL_US) {
        if (waitpid(child->pid, &child->status, WNOHANG) == child->pid) {
            return child_exit_status(child);
        }
        usleep(POLL_US);
    }
    child_signal_group(child, SIGKILL);
    return -1;
}

/*
 * Runs seqsyncd with @option and, unless it is NULL, --config @file. Returns its exit status with
 * its text in output[], or -1 with the reason there.
 */
static int run_daemon(const struct doctor *doctor, const char *option, const char *file)
{
    char path[PATH_MAX];
    char *const argv[] = {path, (char *)option, file ? "--config" : NULL, (char *)file, NULL};
    struct error error = {0};
    struct child child = {0};
    struct rlimit files;
    sigset_t mask;

    if (program_find(path, &program_daemon, &error) != EX_OK) {
        (void)snprintf(output, sizeof(output), "seqsyncd was not found: %s", error.cause);
        return -1;
    }
    (void)signal(SIGCHLD, SIG_DFL); /* if ignored, there is no exit status to wait for */
    sigemptyset(&mask);
    getrlimit(RLIMIT_NOFILE, &files);
    const int fd = memfd_create("seqctl-doctor", MFD_CLOEXEC);
    const struct child_request request = {
        .argv = argv, .out = fd, .err = fd, .mask = &mask, .files = &files};
    const int r = fd < 0 ? -errno : child_start(&child, &request);
    const int status = r < 0 ? -1 : wait_for(&child, doctor->ctl->timeout_ns);
    if (status < 0) {
        (void)snprintf(output, sizeof(output), "%s %s: %s", path, option,
                       r < 0 ? strerror(-r) : "no result within --timeout");
    } else {
        const ssize_t length = pread(fd, output, sizeof(output) - 1, 0);
        output[length > 0 ? length : 0] = '\0';
    }
    if (fd >= 0) {
        close(fd);
    }
    return status;
}

/* Joins the lines of output[] into one, without the pointer to the manual. */
static void join_output(void)
{
    size_t used = 0;

    for (const char *from = output; *from != '\0';) {
        const size_t length = strcspn(from, "\n");
        const size_t gap = strspn(from + length, "\n ");
        memmove(output + used, from, length);
        used += length;
        from += length + gap;
        if (*from != '\0' && gap > 1) {
            output[used++] = ':';
        }
        if (*from != '\0') {
            output[used++] = ' ';
        }
    }
    output[used] = '\0';
    char *hint = strstr(output, ": try: seqsync.conf(5)");
    if (hint) {
        *hint = '\0';
    }
}

/* Names the keys whose values differ from the running daemon's. False if they cannot be compared.
 */
static bool compare_with_daemon(struct doctor *doctor, const char *file)
{
    const ProtobufCBinaryData *running = &doctor->host->config_digests;
    char keys[1024] = "";

    if (running->len == 0 || run_daemon(doctor, "--list-digests", file) != EX_OK) {
        return false;
    }
    for (const uint8_t *line = running->data, *end = NULL;
         (end = memchr(line, '\n', running->len - (size_t)(line - running->data)));
         line = end + 1) {
        const uint8_t *digest = memrchr(line, ' ', (size_t)(end - line));
        const size_t used = strlen(keys);
        if (digest && !memmem(output, strlen(output), line, (size_t)(end - line))) {
            (void)snprintf(keys + used, sizeof(keys) - used, "%s%.*s", used > 0 ? ", " : "",
                           (int)(digest - line), line);
        }
    }
    doctor->needs_restart = keys[0] != '\0';
    if (doctor->needs_restart) {
        doctor_add(
            doctor, "config", RESULT_WARN,
            DOCTOR_RESTART
            "; if this stays, compare with the file and the variables in systemctl cat seqsyncd",
            "the running daemon needs a restart to apply %s", keys);
    }
    return true;
}

/* After --check-config has passed, which includes the key file and its public key. */
static void check_dump(struct doctor *doctor, const char *file)
{
    size_t members = 0;

    if (run_daemon(doctor, "--dump-config", file) != EX_OK) {
        join_output();
        doctor_add(doctor, "keys", RESULT_UNCHECKED, "seqsyncd --dump-config", "%s", output);
        return;
    }
    for (const char *at = output; (at = strstr(at, "\nmember = ")); at++) {
        members++;
    }
    const bool has_keys = strstr(output, "\nsecret-key-file = ") != NULL;
    if (members <= 1 &&
        (doctor->nodes == NULL || doctor->nodes->n_nodes <= 1)) { /* etcd may add some */
        doctor_add(doctor, "keys", RESULT_OK, NULL, "single node: none needed");
    } else if (has_keys) {
        doctor_add(doctor, "keys", RESULT_OK, NULL,
                   "the secret key matches this node's public key in [peers]");
    } else if (strstr(output, "\nallow-plaintext = yes")) {
        doctor_add(doctor, "keys", RESULT_WARN,
                   "give every node a key and remove [security] allow-plaintext; see seqsyncd(8)",
                   "no keys: traffic between nodes is neither authenticated nor encrypted");
    } else {
        doctor_add(doctor, "keys", RESULT_OK, NULL, "all members are on this machine: none needed");
    }
}

/* Moves the warnings of --check-config from output[] into findings. */
static void take_warnings(struct doctor *doctor)
{
    for (char *line = output; *line != '\0';) {
        const size_t length = strcspn(line, "\n");
        char *next = line + length + (line[length] != '\0');
        if (strncmp(line, WARNING, strlen(WARNING)) != 0) {
            line = next;
            continue;
        }
        line[length] = '\0';
        char *hint = strstr(line, "; try: ");
        if (hint) {
            *hint = '\0';
        }
        doctor_add(doctor, "config", RESULT_WARN, hint ? hint + strlen("; try: ") : FIX_CONFIG,
                   "%s", line + strlen(WARNING));
        memmove(line, next, strlen(next) + 1);
    }
}

/* The Python package starts such a daemon, with the environment of its job. */
static bool is_private(const char *config_file)
{
    char path[PATH_MAX + 32];
    const char *slash = strrchr(config_file, '/');

    (void)snprintf(path, sizeof(path), "%.*s/supervisor.sock",
                   slash ? (int)(slash - config_file) : 0, config_file);
    return slash && access(path, F_OK) == 0;
}

void check_config_and_keys(struct doctor *doctor)
{
    const char *file = doctor->ctl->word_count > 0 ? doctor->ctl->words[0] : NULL;
    char daemons_file[PATH_MAX];

    if (!file && doctor->host && doctor->host->config_file.len > 0) {
        (void)snprintf(daemons_file, sizeof(daemons_file), "%.*s",
                       (int)doctor->host->config_file.len, doctor->host->config_file.data);
        file = daemons_file;
    }
    if (file == daemons_file && is_private(file)) {
        doctor_add(doctor, "config", RESULT_OK, NULL, "%s: written for a private daemon", file);
        doctor_add(doctor, "keys", RESULT_OK, NULL, "%s",
                   doctor->nodes->n_nodes > 1 ? "made for this run" : "single node: none needed");
        return;
    }
    const bool visible = file != daemons_file || access(file, F_OK) == 0 || errno != ENOENT;
    const bool compared = !visible || !doctor->host || compare_with_daemon(doctor, file);
    const char *remedy = "fix the config finding first";
    const int status = visible ? run_daemon(doctor, "--check-config", file) : -1;
    take_warnings(doctor);
    join_output();

    if (!visible) {
        doctor_add(doctor, "config", RESULT_UNCHECKED,
                   "run seqctl doctor in the daemon's container, or restore the file",
                   "the daemon read %s, which does not exist here", file);
    } else if (status < 0) {
        doctor_add(doctor, "config", RESULT_UNCHECKED, INSTALL_DAEMON, "%s", output);
    } else if (status == EX_OK) {
        if (!compared) {
            doctor_add(doctor, "config", RESULT_UNCHECKED,
                       "install seqctl and seqsyncd of one release, then " DOCTOR_RESTART,
                       "%s; cannot compare it with the running daemon's", output);
        } else if (!doctor->needs_restart) {
            doctor_add(doctor, "config", RESULT_OK, NULL, "%s", output);
        }
        check_dump(doctor, file);
        return;
    } else if (geteuid() != 0 && strstr(output, strerror(EACCES))) {
        remedy = DOCTOR_SUDO;
        doctor_add(doctor, "config", RESULT_UNCHECKED, remedy,
                   "this user cannot read all files: %s", output);
    } else {
        doctor_add(doctor, "config", RESULT_CRITICAL, FIX_CONFIG, "%s", output);
    }
    doctor_add(doctor, "keys", RESULT_UNCHECKED, remedy, "needs a successful config check");
}

void check_versions(struct doctor *doctor)
{
    const int status = run_daemon(doctor, "--version", NULL);
    size_t compared = 0;
    bool same = true;

    join_output();
    if (status != EX_OK) {
        doctor_add(doctor, "versions", RESULT_UNCHECKED, INSTALL_DAEMON, "%s", output);
        same = false;
    } else if (strcmp(output, "seqsyncd " SEQSYNC_VERSION_STRING) != 0) {
        doctor_add(doctor, "versions", RESULT_WARN, "install seqctl and seqsyncd of one release",
                   "seqctl is " SEQSYNC_VERSION_STRING ", but %s is installed", output);
        same = false;
    }
    for (size_t i = 0; doctor->nodes && i < doctor->nodes->n_nodes; i++) {
        const Seqsync__Admin__Node *node = doctor->nodes->nodes[i];
        if (strcmp(node->state, "up") != 0) {
            continue;
        }
        compared++;
        if (strcmp(node->version, SEQSYNC_VERSION_STRING) != 0) {
            doctor_add(doctor, "versions", RESULT_WARN,
                       "install the same release on all nodes, then systemctl restart seqsyncd",
                       "seqctl is " SEQSYNC_VERSION_STRING ", but %s runs seqsyncd %s", node->name,
                       node->version);
            same = false;
        }
    }
    if (!doctor->nodes) {
        doctor_add_unasked(doctor, "versions");
    } else if (same) {
        doctor_add(doctor, "versions", RESULT_OK, NULL,
                   SEQSYNC_VERSION_STRING ": seqctl, the installed seqsyncd and %zu running "
                                          "daemon%s",
                   compared, compared == 1 ? "" : "s");
    }
}

/* The library of seqctl's own prefix, wheel or build tree, or else the system's. */
static void *open_attention(void)
{
    static const char *const folders[] = {"lib", "lib64", "attention"};
    char self[PATH_MAX];
    char path[PATH_MAX + 64];
    const char *folder = realpath("/proc/self/exe", self) ? dirname(self) : NULL;

    setenv("OPENBLAS_NUM_THREADS", "1", 1); /* it starts its threads when it is loaded */
    for (size_t i = 0; folder && i < sizeof(folders) / sizeof(folders[0]); i++) {
        (void)snprintf(path, sizeof(path), "%s/../%s/" ATTENTION_LIBRARY, folder, folders[i]);
        void *library = dlopen(path, RTLD_NOW);
        if (library) {
            return library;
        }
    }
    return dlopen(ATTENTION_LIBRARY, RTLD_NOW);
}

static bool processor_has_avx2(void)
{
#if defined(__x86_64__)
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
#else
    return false;
#endif
}

void check_blas(struct doctor *doctor)
{
    void *library = open_attention();
    const char *(*describe)(void) = NULL;

    *(void **)&describe = library ? dlsym(library, "seqsync_attention_kernels") : NULL;
    if (!describe) {
        doctor_add(doctor, "blas", RESULT_UNCHECKED, "install " ATTENTION_LIBRARY, "%s", dlerror());
        return;
    }
    const char *kernels = describe(); /* "avx2, OpenBLAS Zen" */
    if (processor_has_avx2() && strstr(kernels, "portable")) {
        doctor_add(doctor, "blas", RESULT_WARN, "unset SEQSYNC_KERNELS",
                   "attention kernels %s: this processor has faster ones", kernels);
    } else if (processor_has_avx2() && strcasestr(kernels, "Prescott")) {
        doctor_add(doctor, "blas", RESULT_WARN,
                   "set OPENBLAS_CORETYPE=Haswell for workers, or install a newer OpenBLAS",
                   "attention kernels %s: OpenBLAS uses its slow SSE3 kernels although this "
                   "processor has AVX2",
                   kernels);
    } else {
        doctor_add(doctor, "blas", RESULT_OK, NULL, "attention kernels %s", kernels);
    }
}
