/* What seqctl says about jobs that hang, form or are cancelled, and about blocked data ports. */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define NODES 3
#define RANKS 3
#define SOON_MS 40000
#define WORDS(...) ((const char *const[]){__VA_ARGS__, NULL})

static struct cluster cluster;
static struct netns *netns;
static char *out; /* of the last seqctl */

struct job {
    struct proc *workers[RANKS];
};

/* Several jobs can run at once. */
static struct job start_job(const char *name, const char *const *argv, const uint32_t *nodes)
{
    struct job job;

    cluster_run(&cluster, name, argv, RANKS, nodes);
    memcpy(job.workers, cluster.workers, sizeof(job.workers));
    cluster.worker_count = 0;
    return job;
}

static void free_job(struct job *job)
{
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        proc_free(job->workers[rank]);
    }
}

static int ctl(uint32_t node, const char *const *args)
{
    free(out);
    out = NULL;
    return cluster_ctl(&cluster, node, args, &out);
}

static void expect(const char *text, const char *part)
{
    if (strstr(text, part) == NULL) {
        fail_msg("\"%s\" is not in:\n%s", part, text);
    }
}

struct wanted {
    uint32_t node;
    const char *const *args;
    const char *text;
};

static bool is_said(void *ctx)
{
    const struct wanted *wanted = ctx;

    (void)ctl(wanted->node, wanted->args);
    return strstr(out, wanted->text) != NULL;
}

static void wait_for(uint32_t node, const char *const *args, const char *text)
{
    (void)proc_wait_until(is_said, &(struct wanted){node, args, text}, SOON_MS);
    expect(out, text);
}

static void expect_failure(struct proc *worker, const char *text)
{
    int status = 0;

    assert_true(proc_wait_exit(worker, SOON_MS, &status));
    assert_int_not_equal(status, 0);
    expect(proc_out(worker), text);
}

static size_t widest_line(const char *text)
{
    size_t widest = 0;

    while (*text != '\0') {
        const size_t length = strcspn(text, "\n");
        widest = length > widest ? length : widest;
        text += length + (text[length] == '\n');
    }
    return widest;
}

static int stop(void **state)
{
    (void)state;
    free(out);
    out = NULL;
    const uint32_t wrong = cluster.nodes > 0 ? cluster_stop(&cluster) : 0;
    cluster.nodes = 0;
    netns = netns_free(netns);
    return (int)wrong;
}

static void stalled_jobs_name_their_rank_on_every_node(void **state)
{
    static const uint32_t spread[RANKS] = {0, 1, 2};
    static const uint32_t not_on_coordinator[RANKS] = {2, 1, 1};
    static const uint32_t beside_another[RANKS] = {1, 1, 0};
    (void)state;

    cluster_start(&cluster, &(struct cluster_options){.nodes = NODES, .step_timeout = "120s"});
    /* Its barriers bypass the daemon. */
    struct job healthy = start_job("healthy", WORDS("pause_worker", "loop", "10", "0"),
                                   (const uint32_t[RANKS]){2, 2, 2});
    wait_for(0, WORDS("jobs"), "running");
    struct job jobs[] = {
        start_job("stopped", WORDS("scenario_worker", "10", "stop", "1", "8"), spread),
        start_job("idle", WORDS("scenario_worker", "10", "idle", "2", "8"), spread),
        start_job("barrier", WORDS("pause_worker", "barrier", "120000", "0"), not_on_coordinator),
        start_job("between", WORDS("pause_worker", "step", "120000", "0"), beside_another),
    };
    char stopped[96];
    (void)snprintf(stopped, sizeof(stopped),
                   "it waits for rank 1 on node-b (process %d is stopped)",
                   (int)proc_pid(jobs[0].workers[1]));
    assert_true(proc_wait_line(jobs[0].workers[1], "did stop", NULL, SOON_MS));
    for (uint32_t node = 0; node < NODES; node++) {
        wait_for(node, WORDS("status"), stopped);
        wait_for(node, WORDS("status"), "it waits for rank 2 on node-c (last: ");
        wait_for(node, WORDS("status"), "it waits for rank 0 on node-c (last: end of step 1)\n");
        wait_for(node, WORDS("status"), "it waits for rank 0 on node-b (last: collective 1)\n");
        expect(out, "JOB_STALLED job stopped has been stalled for ");
        assert_int_equal(ctl(node, WORDS("status")), 1);
        assert_int_equal(ctl(node, WORDS("jobs")), 0);
        expect(out, "healthy running");
        expect(out, "stopped stalled");
        expect(out, "waits for rank 1 on node-b");
        assert_int_equal(ctl(node, WORDS("jobs", "--json")), 0);
        expect(out, "\"stalled\": true");
        expect(out, "\"state\": \"running\"");
        assert_int_equal(ctl(node, WORDS("shards", "idle")), 0);
        expect(out, "job idle  stalled  step 7");
        expect(out, " HOLDS    sequence:first..last token");
        assert_true(widest_line(out) <= 100);
    }
    free_job(&healthy);
    for (size_t i = 1; i < 4; i++) {
        free_job(&jobs[i]);
    }
    proc_signal(jobs[0].workers[1], SIGCONT);
    assert_true(proc_wait_line(jobs[0].workers[0], "step 10", NULL, SOON_MS));
    free_job(&jobs[0]);
    for (uint32_t node = 0; node < NODES; node++) {
        wait_for(node, WORDS("status"), "health  OK");
    }
}

static void firewall(uint32_t host, const char *rules)
{
    int status = -1;
    struct proc *nft = proc_start(
        &(struct proc_options){.argv = WORDS("nft", rules), .netns = netns_host(netns, host)});

    assert_true(proc_wait_exit(nft, SOON_MS, &status));
    assert_int_equal(status, 0);
    proc_free(nft);
}

/* The connections exist before the rule does. The last node has more stripes than the others. */
static void a_blocked_data_port_is_named(void **state)
{
    static const uint32_t nodes[RANKS] = {0, 1, 2};
    char why[256];
    (void)state;

    netns = netns_new(NODES, why, sizeof(why));
    if (netns == NULL) {
        print_message("skipped: %s\n", why);
        skip();
    }
    cluster_start(&cluster, &(struct cluster_options){.nodes = NODES,
                                                      .netns = netns,
                                                      .keys = true,
                                                      .step_timeout = "9s",
                                                      .last = WORDS("peers.bulk-stripes=2")});
    struct job job = start_job("cut", WORDS("scenario_worker", "1000000"), nodes);
    assert_true(proc_wait_line(job.workers[0], "step 2", NULL, SOON_MS));
    firewall(1, "add table inet t; add chain inet t in { type filter hook input priority 0; }; "
                "add rule inet t in tcp dport 7411 drop");
    wait_for(0, WORDS("status"),
             "DATA_PORT_UNREACHABLE data port 7411 of node-b is unreachable from node-a");
    wait_for(1, WORDS("status"), "data port 7411 of node-b is unreachable from node-c");
    wait_for(2, WORDS("nodes"), "data port 7411 of node-b is unreachable from node-c");
    assert_int_equal(ctl(2, WORDS("status")), 1);
    assert_null(strstr(out, "7412"));
    expect_failure(job.workers[0], "data port 7411 of node-b is unreachable");
    free_job(&job);
    firewall(1, "delete table inet t");
    for (uint32_t node = 0; node < NODES; node++) {
        wait_for(node, WORDS("status"), "health  OK");
    }
}

/* For longer than a blocked data port takes to show. */
static bool is_long_silent(void *ctx)
{
    static const char text[] = "PEER_SILENT node-b has not answered for ";
    (void)ctx;

    (void)ctl(0, WORDS("status"));
    const char *found = strstr(out, text);
    return found != NULL && strtol(found + strlen(text), NULL, 10) >= 7;
}

static void a_frozen_daemon_is_not_blamed_on_the_firewall(void **state)
{
    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2, .peer_silence = "60s"});
    proc_signal(cluster.daemons[1], SIGSTOP);
    assert_true(proc_wait_until(is_long_silent, NULL, SOON_MS));
    assert_null(strstr(out, "DATA_PORT"));
    proc_signal(cluster.daemons[1], SIGCONT);
    wait_for(0, WORDS("status"), "health  OK");
}

static void cancel_ends_running_and_forming_jobs_from_any_node(void **state)
{
    static const uint32_t nodes[RANKS] = {0, 0, 1};
    (void)state;

    cluster_start(&cluster, &(struct cluster_options){.nodes = NODES});
    assert_int_equal(setenv("SLURM_JOB_NAME", "=my run", 1), 0);
    for (uint32_t node = 0; node < NODES; node++) {
        struct job job = start_job("run", WORDS("scenario_worker", "1000000"), nodes);
        assert_true(proc_wait_line(job.workers[0], "step 2", NULL, SOON_MS));
        wait_for(node, WORDS("jobs"), "running");
        expect(out, " =my run");
        assert_int_equal(ctl(node, WORDS("jobs", "-o", "csv")), 0);
        expect(out, ",GEN,REASON,USER,AGE,SLURM NAME,SPLIT,SUMMED,PEAK\n");
        expect(out, ",\"'=my run\",,,\n");
        assert_int_equal(ctl(node, WORDS("cancel", "run")), 0);
        for (uint32_t rank = 0; rank < RANKS; rank++) {
            expect_failure(job.workers[rank], "job run was cancelled with seqctl on node-");
        }
        free_job(&job);
        wait_for(node, WORDS("cancel", "run"), "has ended"); /* the workers may hear it first */
        assert_int_equal(ctl(node, WORDS("cancel", "run")), 65);
    }
    assert_int_equal(unsetenv("SLURM_JOB_NAME"), 0);

    struct job late = start_job("late", WORDS("pause_worker", "start", "120000", "0"), nodes);
    for (uint32_t node = 0; node < NODES; node++) {
        wait_for(node, WORDS("shards", "late"), " for rank 0 to join\n");
        assert_int_equal(ctl(node, WORDS("shards", "late", "--json")), 0);
        expect(out, "\"missing_ranks\": [\n      0\n    ]");
    }
    assert_int_equal(ctl(2, WORDS("cancel", "late")), 0);
    expect_failure(late.workers[1], "job late was cancelled");
    expect_failure(late.workers[2], "job late was cancelled");
    free_job(&late);
}

static struct proc *start_as_nobody(const char *command)
{
    char script[4 * TMP_PATH_MAX];

    (void)snprintf(script, sizeof(script),
                   "export LD_LIBRARY_PATH=$PWD SEQSYNC_SOCKET=$PWD/node-a.sock "
                   "SEQSYNC_ADMIN=$PWD/node-a.admin && "
                   "exec setpriv --reuid 65534 --regid 65534 --clear-groups %s",
                   command);
    return proc_start(&(struct proc_options){
        .argv = WORDS("sh", "-c", script), .folder = cluster.tmp.path, .same_stderr = true});
}

static int ctl_as_nobody(const char *command)
{
    struct proc *proc = start_as_nobody(command);
    int status = -1;

    assert_true(proc_wait_exit(proc, SOON_MS, &status));
    free(out);
    out = strdup(proc_out(proc));
    proc_free(proc);
    return status;
}

static void cancel_and_jobs_serve_other_users_for_their_own_jobs(void **state)
{
    static const uint32_t nodes[RANKS] = {0, 0, 0};
    char seqctl[TMP_PATH_MAX];
    char worker[TMP_PATH_MAX];
    (void)state;

    if (geteuid() != 0) {
        print_message("skipped: only root can act as another user\n");
        skip();
    }
    cluster_start(&cluster, &(struct cluster_options){
                                .nodes = 1, .extra = WORDS("security.worker-group=nogroup")});
    /* That user may be unable to enter the build tree. */
    const char *copy = "cp \"$1\" \"$2\" \"${1%/ctl/*}\"/lib/libseqsync.so.0 \"$3\" && chmod -R "
                       "go+rX \"$3\"/*seq* \"$3\"/pause* && chmod 755 \"$3\"";
    assert_int_equal(proc_run(WORDS("sh", "-c", copy, "sh", cluster_program("seqctl", seqctl),
                                    cluster_program("pause_worker", worker), cluster.tmp.path),
                              SOON_MS, NULL),
                     0);
    struct job other = start_job("theirs", WORDS("pause_worker", "step", "120000", "60000"), nodes);
    struct proc *own =
        start_as_nobody("env SEQSYNC_JOB=mine RANK=1 WORLD_SIZE=2 ./pause_worker start 0 0");
    wait_for(0, WORDS("jobs"), "nobody");
    wait_for(0, WORDS("jobs"), "theirs running");

    struct proc *watch = start_as_nobody("./seqctl jobs --watch --json");
    assert_true(proc_wait_line(watch, "\"name\":\"mine\"", NULL, SOON_MS));
    assert_int_equal(ctl_as_nobody("./seqctl jobs -o name"), 0);
    assert_string_equal(out, "mine\n");
    assert_int_equal(ctl_as_nobody("./seqctl status"), 77);
    assert_int_equal(ctl_as_nobody("./seqctl shards theirs"), 65);
    assert_int_equal(ctl_as_nobody("./seqctl cancel theirs"), 65);
    assert_int_equal(ctl_as_nobody("./seqctl cancel mine"), 0);
    expect_failure(own, "job mine was cancelled");
    assert_true(proc_wait_line(watch, "\"jobs\":[]}", NULL, SOON_MS));
    wait_for(0, WORDS("jobs"), "theirs running");
    proc_free(watch);
    proc_free(own);
    free_job(&other);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_teardown(stalled_jobs_name_their_rank_on_every_node, stop),
        cmocka_unit_test_teardown(a_blocked_data_port_is_named, stop),
        cmocka_unit_test_teardown(a_frozen_daemon_is_not_blamed_on_the_firewall, stop),
        cmocka_unit_test_teardown(cancel_ends_running_and_forming_jobs_from_any_node, stop),
        cmocka_unit_test_teardown(cancel_and_jobs_serve_other_users_for_their_own_jobs, stop),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
