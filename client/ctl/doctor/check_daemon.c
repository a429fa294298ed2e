/* The checks that rest on the running daemon's answers. */
#include "client/ctl/common/text.h"
#include "client/ctl/doctor/check.h"

#include <string.h>
#include <sys/stat.h>

#define INITIAL_PID_NAMESPACE 0xEFFFFFFCU /* the kernel's PROC_PID_INIT_INO */
#define ARENA_SHARE_MAX 0.95              /* the daemon needs the rest for itself */
#define DATA_PORTS_KNOWN_NS 7000000000U   /* uptime by which the daemon notices a blocked one */

static void check_control_ports(struct doctor *doctor)
{
    char remedy[1536];
    size_t down = 0;

    for (size_t i = 0; i < doctor->nodes->n_nodes; i++) {
        const Seqsync__Admin__Node *node = doctor->nodes->nodes[i];
        if (strcmp(node->state, "up") == 0) {
            continue;
        }
        const bool leads = strcmp(node->role, "conductor") == 0;
        down++;
        (void)snprintf(remedy, sizeof(remedy),
                       "run seqctl doctor on %s, which may need a restart; open %s in the "
                       "firewall; give both nodes the same "
                       "[peers] list and keys",
                       node->name, node->endpoint);
        doctor_add(doctor, "control-ports", leads ? RESULT_CRITICAL : RESULT_WARN,
                   doctor->needs_restart ? DOCTOR_RESTART ", to apply the changed configuration"
                                         : remedy,
                   "%s%s at %s is down: %s", leads ? "the coordinator " : "", node->name,
                   node->endpoint, node->reason);
    }
    if (down == 0) {
        doctor_add(doctor, "control-ports", RESULT_OK, NULL, "%zu of %zu peers answer",
                   doctor->nodes->n_nodes - 1, doctor->nodes->n_nodes - 1);
    }
}

static void check_data_ports(struct doctor *doctor)
{
    const size_t peers = doctor->nodes->n_nodes - 1;
    size_t down = 0;
    size_t blocked = 0;

    for (size_t i = 0; i < doctor->nodes->n_nodes; i++) {
        const Seqsync__Admin__Node *node = doctor->nodes->nodes[i];
        down += strcmp(node->state, "up") != 0;
        if (node->data_problem[0] != '\0') {
            blocked++;
            doctor_add(doctor, "data-ports", RESULT_WARN,
                       "open the data ports in the firewall: the control port + 1 up to the "
                       "control port + [peers] bulk-stripes",
                       "%s: %s", node->name, node->data_problem);
        }
    }
    if (down > 0) {
        doctor_add(doctor, "data-ports", RESULT_UNCHECKED, "fix the control ports first",
                   "%zu of %zu peers are down", down, peers);
    } else if (blocked == 0 && doctor->status->uptime_ns < DATA_PORTS_KNOWN_NS) {
        doctor_add(doctor, "data-ports", RESULT_UNCHECKED, "run seqctl doctor again in 7 s",
                   "the daemon has not run long enough to notice a blocked port");
    } else if (blocked == 0) {
        doctor_add(doctor, "data-ports", RESULT_OK, NULL,
                   "none is blocked; a new block takes up to 10 s to show");
    }
}

static void check_memory(struct doctor *doctor)
{
    const Seqsync__Admin__Host *host = doctor->host;
    char arena[32];
    char limit[32];
    char available[32];

    if (host->memory_limit_bytes == UINT64_MAX || host->memory_available_bytes == UINT64_MAX) {
        doctor_add(doctor, "memory", RESULT_UNCHECKED, "let the daemon read /proc/meminfo",
                   "the daemon cannot read its memory limit");
        return;
    }
    const bool fits = (double)doctor->status->arena_limit_bytes <=
                      ARENA_SHARE_MAX * (double)host->memory_limit_bytes;
    doctor_add(doctor, "memory", fits ? RESULT_OK : RESULT_WARN,
               fits ? NULL
                    : "lower [arena] limit (default: 80%) and restart seqsyncd, or raise the "
                      "daemon's cgroup limit (MemoryMax)",
               "the arena limit is %s of the %s that the machine and the daemon's cgroup allow; "
               "%s available%s",
               text_bytes(arena, sizeof(arena), doctor->status->arena_limit_bytes),
               text_bytes(limit, sizeof(limit), host->memory_limit_bytes),
               text_bytes(available, sizeof(available), host->memory_available_bytes),
               fits ? "" : "; a full arena leaves no memory for the daemon itself");
}

/* Workers are started where seqctl is, so a namespace that both are in is good enough. */
static void check_pid_namespace(struct doctor *doctor)
{
    const uint64_t theirs = doctor->host->pid_namespace;
    struct stat ours;

    if (theirs == INITIAL_PID_NAMESPACE) {
        doctor_add(doctor, "pid-namespace", RESULT_OK, NULL, "the daemon sees all processes");
    } else if (theirs == 0 || stat("/proc/self/ns/pid", &ours) != 0) {
        doctor_add(doctor, "pid-namespace", RESULT_UNCHECKED, "mount /proc",
                   "%s cannot read /proc/self/ns/pid", theirs == 0 ? "the daemon" : "seqctl");
    } else if (theirs == ours.st_ino) {
        doctor_add(doctor, "pid-namespace", RESULT_OK, NULL,
                   "the daemon shares seqctl's PID namespace; workers must run inside it too");
    } else {
        doctor_add(doctor, "pid-namespace", RESULT_WARN,
                   "run the daemon in the host's PID namespace (docker run --pid=host; "
                   "Kubernetes: hostPID: true)",
                   "the daemon has a PID namespace of its own: it misses the death of a worker "
                   "whose child processes keep the connection open");
    }
}

static bool has_code(const char *problem, const char *code)
{
    return strcspn(problem, " ") == strlen(code) && strncmp(problem, code, strlen(code)) == 0;
}

/* So that doctor is never content while status is not. */
static void check_other_problems(struct doctor *doctor)
{
    for (size_t i = 0; i < doctor->status->n_problems; i++) {
        const char *problem = doctor->status->problems[i];
        if (has_code(problem, "ETCD_DOWN") || has_code(problem, "ETCD_NO_LEASE")) {
            doctor_add(doctor, "etcd", RESULT_WARN,
                       "run etcdctl endpoint health; check the URLs and certificates in [cluster]",
                       "%s", problem);
        } else if (has_code(problem, "ETCD_FULL")) {
            doctor_add(doctor, "etcd", RESULT_WARN,
                       "run etcdctl compact, defrag and alarm disarm, or raise etcd's "
                       "--quota-backend-bytes",
                       "%s", problem);
        } else if (!has_code(problem, "PEER_DOWN") && !has_code(problem, "DATA_PORT_UNREACHABLE")) {
            doctor_add(doctor, "status", RESULT_WARN,
                       has_code(problem, "JOB_STALLED")
                           ? "inspect the rank that the job waits for, or seqctl cancel JOB"
                           : "journalctl -u seqsyncd, and see docs/cluster/error-codes.md",
                       "%s", problem);
        }
    }
}

void check_daemon(struct doctor *doctor)
{
    static const char *const checks[] = {"control-ports", "data-ports", "memory", "pid-namespace"};

    if (!doctor->status) {
        for (size_t i = 0; i < sizeof(checks) / sizeof(checks[0]); i++) {
            doctor_add_unasked(doctor, checks[i]);
        }
        return;
    }
    if (doctor->nodes->n_nodes > 1) {
        check_control_ports(doctor);
        check_data_ports(doctor);
    } else {
        doctor_add(doctor, "control-ports", RESULT_OK, NULL, "single node: no peers");
        doctor_add(doctor, "data-ports", RESULT_OK, NULL, "single node: no peers");
    }
    check_memory(doctor);
    check_pid_namespace(doctor);
    check_other_problems(doctor);
}
