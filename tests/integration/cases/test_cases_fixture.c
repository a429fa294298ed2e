#include "tests/integration/cases/test_cases_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <jansson.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define DEADLINE_MS 60000

static struct cluster cluster;
static char job[32]; /* the last one's name; each has its own */
static uint32_t jobs;

void cases_start_on(uint32_t nodes)
{
    const struct cluster_options options = {.nodes = nodes, .step_timeout = "60s"};

    cluster_start(&cluster, &options);
}

int cases_start(void **state)
{
    (void)state;
    cases_start_on(CASES_NODES);
    return 0;
}

int cases_stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

struct cluster *cases_cluster(void)
{
    return &cluster;
}

const char *cases_job(void)
{
    return job;
}

void cases_begin(uint32_t ranks, const char *const *argv)
{
    uint32_t nodes[CLUSTER_WORKERS_MAX];

    for (uint32_t rank = 0; rank < ranks; rank++) {
        nodes[rank] = rank * cluster.nodes / ranks;
    }
    cluster_clear_workers(&cluster); /* of a test that failed */
    snprintf(job, sizeof(job), "case-%u", jobs++);
    cluster_run(&cluster, job, argv, ranks, nodes);
}

char *cases_end(void)
{
    int statuses[CLUSTER_WORKERS_MAX];

    assert_true(cluster_wait(&cluster, DEADLINE_MS, statuses));
    for (uint32_t rank = 0; rank < cluster.worker_count; rank++) {
        if (statuses[rank] != 0) {
            fail_msg("rank %u of %u ended with %d: %s", rank, cluster.worker_count, statuses[rank],
                     proc_out(cluster.workers[rank]));
        }
        assert_string_equal(proc_out(cluster.workers[rank]), proc_out(cluster.workers[0]));
    }
    char *text = strdup(proc_out(cluster.workers[0]));
    assert_non_null(text);
    cluster_clear_workers(&cluster);
    return text;
}

char *cases_run(uint32_t ranks, const char *const *argv)
{
    cases_begin(ranks, argv);
    return cases_end();
}

void cases_run_failing(uint32_t ranks, const char *const *argv, const char *code,
                       const char *culprit)
{
    int statuses[CLUSTER_WORKERS_MAX];
    char wanted[64];

    cases_begin(ranks, argv);
    assert_true(cluster_wait(&cluster, DEADLINE_MS, statuses));
    snprintf(wanted, sizeof(wanted), "failed %s:", code);
    for (uint32_t rank = 0; rank < ranks; rank++) {
        const char *out = proc_out(cluster.workers[rank]), *at = strstr(out, wanted);
        if (statuses[rank] != 3 || at == NULL || strstr(at, culprit) == NULL ||
            strchr(out, '=') != NULL) {
            fail_msg("rank %u ended with %d, not with %s naming %s: %s", rank, statuses[rank], code,
                     culprit, out);
        }
    }
    cluster_clear_workers(&cluster);
}

/* The last job as node-a's seqctl shows it; *ret_root is the caller's. */
static const json_t *shown_job(json_t **ret_root)
{
    static const char *const args[] = {"jobs", "--json", NULL};
    const json_t *shown = NULL;
    size_t i;
    json_t *entry;
    char *out;

    assert_int_equal(cluster_ctl(&cluster, 0, args, &out), 0);
    *ret_root = json_loads(out, 0, NULL);
    free(out);
    assert_non_null(*ret_root);
    json_array_foreach(json_object_get(*ret_root, "jobs"), i, entry)
    {
        const char *name = json_string_value(json_object_get(entry, "name"));
        shown = name != NULL && strcmp(name, job) == 0 ? entry : shown;
    }
    assert_non_null(shown);
    return shown;
}

static double real_of(const json_t *object, const char *name)
{
    const json_t *value = json_object_get(object, name);

    assert_true(json_is_real(value));
    return json_real_value(value);
}

double cases_shown_loss(void)
{
    json_t *root;
    const double loss = real_of(shown_job(&root), "loss");

    json_decref(root);
    return loss;
}

void cases_shown_verdict(double ret[2])
{
    json_t *root;
    const json_t *verdict = json_object_get(shown_job(&root), "verdict");

    ret[0] = real_of(verdict, "loss");
    ret[1] = real_of(verdict, "gradient");
    json_decref(root);
}

/* What stands behind a line's @start; NULL: there is no such line. */
static const char *find(const char *text, const char *start)
{
    const size_t length = strlen(start);

    while (text != NULL && strncmp(text, start, length) != 0) {
        text = strchr(text, '\n');
        text = text != NULL ? text + 1 : NULL;
    }
    return text != NULL ? text + length : NULL;
}

double cases_value(const char *text, const char *name, int64_t index)
{
    char start[64];

    snprintf(start, sizeof(start), "%s[%lld] = ", name, (long long)index);
    const char *value = find(text, start);
    if (value == NULL) {
        fail_msg("there is no %s in: %s", start, text);
        return (double)NAN;
    }
    return strtod(value, NULL);
}

void cases_expect_all(const char *text, const char *name, const int64_t *values, int64_t count)
{
    char start[64];

    snprintf(start, sizeof(start), "%s =", name);
    const char *at = find(text, start);
    for (int64_t i = 0; i < count && at != NULL; i++) {
        char *end;
        const int64_t value = strtoll(at, &end, 10);
        if (end == at || value != values[i]) {
            fail_msg("%s: number %lld is %lld, not %lld", name, (long long)i, (long long)value,
                     (long long)values[i]);
        }
        at = end;
    }
    if (at == NULL || *at != '\n') {
        fail_msg("%s is missing, or has more than %lld numbers", name, (long long)count);
    }
}

void cases_expect_near(const char *text, const char *wanted, const char *name, int64_t count,
                       double bound)
{
    double most = 0;

    for (int64_t i = 0; i < count; i++) {
        most = fmax(most, fabs(cases_value(wanted, name, i)));
    }
    for (int64_t i = 0; i < count; i++) {
        const double value = cases_value(text, name, i), want = cases_value(wanted, name, i);
        if (!(fabs(value - want) <= bound * most)) {
            fail_msg("%s[%lld] is %.9g, not %.9g", name, (long long)i, value, want);
        }
    }
}
