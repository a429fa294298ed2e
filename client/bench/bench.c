#include "client/bench/bench.h"

#include "client/ctl/common/error.h"
#include "client/exit_status.h"

#include <jansson.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define COMBINE_MAX (SEQSYNC_ALL_REDUCE_BYTES_MAX / sizeof(double))

double bench_seconds(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + 1e-9 * (double)now.tv_nsec;
}

/* One object, one line. Frees @object. */
static void say(json_t *object)
{
    char *line = object ? json_dumps(object, JSON_COMPACT | JSON_REAL_PRECISION(9)) : NULL;
    if (line) {
        puts(line);
        fflush(stdout);
    }
    free(line);
    json_decref(object);
}

/* ---- failure ---- */

static _Noreturn void fail_with(const struct error *error)
{
    char *text = error_json(error);
    say(text ? json_loads(text, 0, NULL) : NULL);
    free(text);
    exit(error->exit_status);
}

void bench_fail(const struct bench *bench, int exit_status, const char *code, const char *format,
                ...)
{
    struct error error;
    char text[sizeof(error.message)];
    va_list list;
    va_start(list, format);
    vsnprintf(text, sizeof(text), format, list);
    va_end(list);
    error_set(&error, exit_status, code, "%s", text);
    error.rank = bench->rank;
    fail_with(&error);
}

/* What may help, where the library's own words do not say. */
static const char *advice(int status)
{
    switch (status) {
    case SEQSYNC_ERR_UNREACHABLE:
        return "seqctl bench --nodes 1 ..., or start seqsyncd on this machine";
    case SEQSYNC_ERR_NO_CAPACITY:
    case SEQSYNC_ERR_NO_MEMORY:
        return "a smaller --to, or fewer --workers";
    case SEQSYNC_ERR_TIMEOUT:
        return "seqctl jobs, to see who is behind";
    default:
        return "seqctl nodes";
    }
}

void bench_must(const struct bench *bench, const struct seqsync_session *session, int status,
                const char *doing)
{
    if (status >= 0) {
        return;
    }
    struct error error;
    const char *words = session ? seqsync_session_error(session) : "";
    error_set(&error, exit_status_of(status), seqsync_status_name(status), "cannot %s", doing);
    error_cause(&error, "%s", words[0] ? words : seqsync_strerror(status));
    error_hint(&error, "%s", advice(status));
    error.rank = bench->rank;
    fail_with(&error);
}

/* ---- jobs ---- */

struct seqsync_session *bench_join(const struct bench *bench, uint32_t number, int32_t rank,
                                   int32_t ranks, char ret_name[SEQSYNC_NAME_MAX + 1])
{
    struct seqsync_session_options options;
    struct seqsync_session *session = NULL;
    seqsync_session_options_init(&options);
    snprintf(ret_name, SEQSYNC_NAME_MAX + 1, "%.50s.%u", bench->job, number);
    options.job = ret_name;
    options.rank = rank;
    options.world_size = ranks;
    bench_must(bench, session, seqsync_session_open(&options, &session), "join the job");
    return session;
}

/* Who is on which node. */
static void find_leaders(struct bench *bench)
{
    int64_t nodes[SEQSYNC_RANKS_MAX] = {0};
    nodes[bench->rank] = bench->node;
    bench_must(bench, bench->session, seqsync_session_register(bench->session, NULL, 0, NULL, 0),
               "begin");
    bench_must(
        bench, bench->session,
        seqsync_all_reduce(bench->session, nodes, (size_t)bench->ranks, SEQSYNC_I64, SEQSYNC_SUM),
        "find the ranks' nodes");
    for (int32_t node = 0; node < SEQSYNC_NODES_MAX; node++) {
        bench->leaders[node] = -1;
        snprintf(bench->names[node], sizeof(bench->names[node]), "node%d", node);
    }
    for (int32_t rank = 0; rank < bench->ranks; rank++) {
        if (bench->leaders[nodes[rank]] < 0) {
            bench->leaders[nodes[rank]] = rank;
            bench->nodes_used++;
        }
    }
    bench->leads = bench->leaders[bench->node] == bench->rank;
}

void bench_open(struct bench *bench)
{
    char number[16];
    int status = seqsync_session_open(NULL, &bench->session);
    bench_must(bench, bench->session, status, "join the job");
    bench->rank = seqsync_session_rank(bench->session);
    bench->ranks = seqsync_session_world_size(bench->session);
    bench->node = seqsync_session_node(bench->session);
    bench->nodes = seqsync_session_node_count(bench->session);
    bench->shows_progress = bench->shows_progress && bench->rank == 0;
    find_leaders(bench);
    if (bench->rank == 0) {
        bench_ask_names(bench);
    }
    snprintf(number, sizeof(number), "%d", bench->nodes_used);
    bench_fact(bench, "nodes", number);
    snprintf(number, sizeof(number), "%d", bench->ranks);
    bench_fact(bench, "workers", number);
}

void bench_close(struct bench *bench)
{
    bench_progress(bench, "done\n");
    bench->session = seqsync_session_close(bench->session);
}

void bench_combine(const struct bench *bench, double *values, size_t count, enum seqsync_op op)
{
    for (size_t done = 0; done < count; done += COMBINE_MAX) {
        size_t n = count - done < COMBINE_MAX ? count - done : COMBINE_MAX;
        bench_must(bench, bench->session,
                   seqsync_all_reduce(bench->session, values + done, n, SEQSYNC_F64, op),
                   "put the ranks' figures together");
    }
}

void bench_barrier(const struct bench *bench)
{
    bench_must(bench, bench->session, seqsync_barrier(bench->session), "begin together");
}

/* ---- what is told ---- */

static int compare_doubles(const void *a, const void *b)
{
    double x = *(const double *)a;
    double y = *(const double *)b;
    return (x > y) - (x < y);
}

void bench_figure(const struct bench *bench, const char *name, const char *unit, double *samples,
                  size_t count)
{
    qsort(samples, count, sizeof(*samples), compare_doubles);
    double median =
        count % 2 ? samples[count / 2] : (samples[count / 2 - 1] + samples[count / 2]) / 2;
    if (bench->rank == 0) {
        say(json_pack("{s:s, s:f, s:s, s:f, s:f, s:I}", "figure", name, "value", median, "unit",
                      unit, "least", samples[0], "most", samples[count - 1], "samples",
                      (json_int_t)count));
    }
}

void bench_fact(const struct bench *bench, const char *name, const char *text)
{
    if (bench->rank == 0) {
        say(json_pack("{s:s, s:s}", "fact", name, "value", text));
    }
}

void bench_note(const struct bench *bench, bool degraded, const char *format, ...)
{
    char text[512];
    va_list list;
    va_start(list, format);
    vsnprintf(text, sizeof(text), format, list);
    va_end(list);
    if (bench->rank == 0) {
        say(json_pack("{s:s, s:b}", "note", text, "degraded", (int)degraded));
    }
}

const char *bench_size(char out[32], uint64_t bytes)
{
    if (bytes >= 1u << 20 && bytes % (1u << 20) == 0) {
        snprintf(out, 32, "%lluMiB", (unsigned long long)(bytes >> 20));
    } else if (bytes >= 1u << 10 && bytes % (1u << 10) == 0) {
        snprintf(out, 32, "%lluKiB", (unsigned long long)(bytes >> 10));
    } else {
        snprintf(out, 32, "%lluB", (unsigned long long)bytes);
    }
    return out;
}

/* Seqctl shows what follows the last carriage return. */
void bench_progress(const struct bench *bench, const char *format, ...)
{
    if (!bench->shows_progress) {
        return;
    }
    va_list list;
    va_start(list, format);
    fputs("\rbench: ", stderr);
    vfprintf(stderr, format, list);
    va_end(list);
    fflush(stderr);
}
