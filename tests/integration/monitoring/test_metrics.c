/* The metrics of real daemons and the alert rules, judged by promtool and a real Prometheus. */
#include "proto/metrics.h"
#include "tests/integration/monitoring/loopback.h"
#include "tests/support/cluster.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <math.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define SOON_MS 30000
#define RULES SOURCE_FOLDER "/deploy/prometheus/seqsync.rules.yml"

static struct cluster cluster;
static int port; /* of node-b's endpoint */
static char promtool[TMP_PATH_MAX];
static char prometheus[TMP_PATH_MAX];
static const uint32_t rank_nodes[] = {0, 1};

static int start(void **state)
{
    char listen[64];
    int status = -1;

    (void)state;
    struct proc *fetch = proc_start_argv(
        (const char *const[]){SOURCE_FOLDER "/deploy/fetch-programs", "prometheus", NULL});
    if (!proc_wait_exit(fetch, 100000, &status) || status != 0) {
        fail_msg("%s", proc_err(fetch));
    }
    const int length = (int)strcspn(proc_out(fetch), "\n");
    (void)snprintf(promtool, sizeof(promtool), "%.*s/promtool", length, proc_out(fetch));
    (void)snprintf(prometheus, sizeof(prometheus), "%.*s/prometheus", length, proc_out(fetch));
    proc_free(fetch);
    port = loopback_free_port();
    (void)snprintf(listen, sizeof(listen), "metrics.listen=127.0.0.1:%d", port);
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2,
                                                      .step_timeout = "1h",
                                                      .last = (const char *const[]){listen, NULL}});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

static void expect_success(const char *const *argv)
{
    char *out = NULL;

    if (proc_run(argv, SOON_MS, &out) != 0) {
        fail_msg("%s", out);
    }
    free(out);
}

/* promtool accepts @text, which has each of the NULL-ended @wanted and no series twice. */
static void expect_metrics(const char *text, const char *const *wanted)
{
    char path[TMP_PATH_MAX];
    char series[512];

    tmp_write(&cluster.tmp, path, "metrics.txt", text);
    expect_success(
        (const char *const[]){"sh", "-c", "\"$0\" check metrics <\"$1\"", promtool, path, NULL});
    for (; *wanted != NULL; wanted++) {
        if (strstr(text, *wanted) == NULL) {
            fail_msg("no %s in:\n%s", *wanted, text);
        }
    }
    for (const char *line = text; (line = strstr(line, "\nseqsync_")) != NULL; line++) {
        const char *value = memrchr(line, ' ', strcspn(line + 1, "\n"));
        (void)snprintf(series, sizeof(series), "%.*s", (int)(value + 1 - line), line);
        assert_null(strstr(value, series));
    }
}

static void each_alert_fires_when_it_should(void **state)
{
    (void)state;
    const char *rules = RULES;
    const char *cases = SOURCE_FOLDER "/tests/integration/monitoring/rules_test.yml";
    expect_success((const char *const[]){promtool, "check", "rules", "--lint-fatal", rules, NULL});
    expect_success((const char *const[]){promtool, "test", "rules", cases, NULL});
}

static void labels_are_escaped_and_problems_exported(void **state)
{
    Seqsync__Admin__Job jobs[3];
    Seqsync__Admin__Node nodes[2];
    Seqsync__Admin__Answer answer = SEQSYNC__ADMIN__ANSWER__INIT;
    char *const names[] = {"a \"b\" \\ \xc3\xa9", "cut \xc3\n\x1b", ""};
    char *text = NULL;
    size_t size = 0;

    (void)state;
    for (size_t i = 0; i < 3; i++) {
        seqsync__admin__job__init(&jobs[i]);
        jobs[i].name = i == 1 ? "two" : "one";
        jobs[i].state = i == 2 ? "failed" : "running";
        jobs[i].slurm_job_name = names[i];
        jobs[i].uid = 1000;
        jobs[i].stalled = i == 0;
        jobs[i].loss = i == 0 ? INFINITY : NAN;
    }
    for (size_t i = 0; i < 2; i++) {
        seqsync__admin__node__init(&nodes[i]);
        nodes[i].name = i == 0 ? "blocked" : "gone";
        nodes[i].state = i == 0 ? "up" : "down";
        nodes[i].data_problem = i == 0 ? "port 7411" : "";
    }
    answer.jobs = (Seqsync__Admin__Job *[]){&jobs[0], &jobs[1], &jobs[2]};
    answer.n_jobs = 3;
    answer.nodes = (Seqsync__Admin__Node *[]){&nodes[0], &nodes[1]};
    answer.n_nodes = 2;
    FILE *out = open_memstream(&text, &size);
    metrics_write(out, &answer);
    assert_int_equal(fclose(out), 0);
    expect_metrics(
        text, (const char *const[]){
                  "uid=\"1000\",slurm_job_name=\"a \\\"b\\\" \\\\ \xc3\xa9\"} 1\n",
                  "slurm_job_name=\"cut ???\"} 1\n", "seqsync_job_stalled{job_name=\"one\"} 1\n",
                  "seqsync_job_stalled{job_name=\"two\"} 0\n", "seqsync_peer_up{peer=\"gone\"} 0\n",
                  "seqsync_peer_data_reachable{peer=\"blocked\"} 0\n", NULL});
    assert_null(strstr(text, "failed"));
    assert_null(strstr(text, "seqsync_job_loss{job_name=\"two\"}"));
    assert_null(strstr(text, "seqsync_peer_data_reachable{peer=\"gone\"}"));
    free(text);
}

/* Two jobs of the name have ended, and the third stays in its step 3. */
static void seqctl_prints_the_latest_job_of_a_name(void **state)
{
    static const char *const whole[] = {"scenario_worker", "1", NULL};
    static const char *const held[] = {"scenario_worker", "20", "idle", "1", "3", NULL};
    int statuses[2];
    char *out = NULL;

    (void)state;
    for (int i = 0; i < 2; i++) {
        cluster_run(&cluster, "again", whole, 2, rank_nodes);
        assert_true(cluster_wait(&cluster, SOON_MS, statuses));
        assert_int_equal(statuses[0] | statuses[1], 0);
        cluster_clear_workers(&cluster);
    }
    cluster_run(&cluster, "again", held, 2, rank_nodes);
    assert_true(proc_wait_line(cluster.workers[1], "rank 1 did idle", NULL, SOON_MS));
    assert_int_equal(cluster_ctl(&cluster, 1, (const char *const[]){"metrics", NULL}, &out), 0);
    expect_metrics(
        out, (const char *const[]){"\nseqsync_build_info{node=\"node-b\",", "\nseqsync_workers 1\n",
                                   "\nseqsync_jobs{state=\"running\"} 1\n",
                                   "\nseqsync_peer_up{peer=\"node-a\"} 1\n",
                                   "\nseqsync_job_info{job_name=\"again\",state=\"running\",",
                                   "\nseqsync_job_step{job_name=\"again\"} 2\n",
                                   "\nseqsync_job_ranks{job_name=\"again\"} 2\n", NULL});
    free(out);
    assert_int_equal(
        cluster_ctl(&cluster, 1, (const char *const[]){"metrics", "--json", NULL}, NULL), 64);
}

struct query {
    const char *server;
    const char *expression;
};

static bool has_result(void *ctx)
{
    const struct query *query = ctx;
    const char *const argv[] = {promtool,      "query",           "instant",
                                query->server, query->expression, NULL};
    char *out = NULL;
    const bool found = proc_run(argv, SOON_MS, &out) == 0 && strstr(out, " => ") != NULL;

    free(out);
    proc_pump(found ? 0 : 200); /* Prometheus takes 5 s to start scraping */
    return found;
}

static void expect_result(const char *server, const char *expression)
{
    if (!proc_wait_until(has_result, &(struct query){server, expression}, SOON_MS)) {
        fail_msg("no result for %s", expression);
    }
}

/* With the job of the case before. */
static void prometheus_scrapes_the_daemon_and_alerts(void **state)
{
    char text[1024];
    char config[TMP_PATH_MAX];
    char data[TMP_PATH_MAX];
    char server[64];

    (void)state;
    const int stuck = loopback_send(port, "GET /metr");
    (void)snprintf(text, sizeof(text),
                   "global: {scrape_interval: 500ms, evaluation_interval: 200ms}\n"
                   "rule_files: ['%s']\n"
                   "scrape_configs:\n"
                   "  - {job_name: seqsync, static_configs: [{targets: ['127.0.0.1:%d']}]}\n",
                   RULES, port);
    (void)snprintf(server, sizeof(server), "http://127.0.0.1:%d", loopback_free_port());
    struct proc *proc = proc_start_argv((const char *const[]){
        prometheus, "--config.file", tmp_write(&cluster.tmp, config, "prometheus.yml", text),
        "--storage.tsdb.path", tmp_file(&cluster.tmp, data, "data"), "--web.listen-address",
        server + strlen("http://"), "--scrape.discovery-reload-interval=100ms", NULL});
    assert_true(proc_wait_line(proc, "Server is ready", NULL, SOON_MS));
    expect_result(server, "seqsync_job_step{job='seqsync',job_name='again'} == 2");
    proc_signal(cluster.daemons[0], SIGTERM);
    expect_result(server, "ALERTS{alertname='SeqsyncPeerDown',peer='node-a'}");
    expect_result(server, "seqsync_health == 2");
    proc_free(proc);
    close(stuck);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_alert_fires_when_it_should),
        cmocka_unit_test(labels_are_escaped_and_problems_exported),
        cmocka_unit_test(seqctl_prints_the_latest_job_of_a_name),
        cmocka_unit_test(prometheus_scrapes_the_daemon_and_alerts),
    };
    return cmocka_run_group_tests(tests, start, stop);
}
