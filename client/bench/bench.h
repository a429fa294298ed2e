/*
 * seqsync-bench-worker, one rank of `seqctl bench`: measures on the daemons it is given, and tells
 * seqctl what it found.
 *
 * Everything is a job of its own, so that no other job sees it: one of all ranks, in which they
 * agree on begins and put their figures together, and one for each thing that is measured, whose
 * name has a number behind that of the first.
 *
 * Rank 0 writes to standard output, a JSON object a line: {"figure", "value", "unit", "least",
 * "most", "samples"}, {"fact", "value"}, {"note", "degraded"}. Whichever rank fails writes the
 * object of client/ctl/common/error.h, and exits with the status that its error has. All calls are
 * made by all ranks in the same order, except where it is said. One thread.
 */
#ifndef SEQSYNC_CLIENT_BENCH_BENCH_H
#define SEQSYNC_CLIENT_BENCH_BENCH_H

#include <seqsync/plan.h>
#include <seqsync/types.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define BENCH_ROUNDS_MAX 100
#define BENCH_NAME_MAX 160

struct bench {
    struct seqsync_session *session; /* of all ranks */
    char job[SEQSYNC_NAME_MAX + 1];  /* its name, short enough for a number behind it */
    int32_t rank;
    int32_t ranks;
    int32_t node;                       /* this rank's */
    int32_t nodes;                      /* of the cluster */
    int32_t nodes_used;                 /* that have ranks */
    int32_t leaders[SEQSYNC_NODES_MAX]; /* the first rank of each node, -1 = it has none */
    char names[SEQSYNC_NODES_MAX][64];  /* of the nodes */
    bool leads;                         /* this rank is its node's leader */
    bool shows_progress;
    /* what was asked for */
    uint64_t from_bytes;
    uint64_t to_bytes;
    uint32_t tokens;
    uint32_t rounds; /* 1 .. BENCH_ROUNDS_MAX */
};

/* Bytes of K/V that a daemon moved into its node in a step, and were to move. */
struct bench_moved {
    uint64_t planned;
    uint64_t moved;
};

/* ---- bench.c ---- */

double bench_seconds(void);

/* Joins the job of all ranks. */
void bench_open(struct bench *bench);
void bench_close(struct bench *bench);

/* The process ends here if @status is an error of the library; @session (may be NULL) knows more.
 */
void bench_must(const struct bench *bench, const struct seqsync_session *session, int status,
                const char *doing);

/* The process ends here: @code and the text are the error's. */
_Noreturn void bench_fail(const struct bench *bench, int exit_status, const char *code,
                          const char *format, ...) __attribute__((format(printf, 4, 5)));

/*
 * Joins the job of number @number > 0 as @rank of @ranks, which not all need to do. The caller
 * closes it. @ret_name is its name.
 */
struct seqsync_session *bench_join(const struct bench *bench, uint32_t number, int32_t rank,
                                   int32_t ranks, char ret_name[SEQSYNC_NAME_MAX + 1]);

/* values[i] becomes the sum, or largest, of all ranks' values[i]. */
void bench_combine(const struct bench *bench, double *values, size_t count, enum seqsync_op op);

void bench_barrier(const struct bench *bench);

/* The median of the samples, and their range; sorts them. Rank 0 tells it. */
void bench_figure(const struct bench *bench, const char *name, const char *unit, double *samples,
                  size_t count);
void bench_fact(const struct bench *bench, const char *name, const char *text);

/* A word beside the figures; @degraded: it says that something is not as it should be. */
void bench_note(const struct bench *bench, bool degraded, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* "64KiB", in @out. */
const char *bench_size(char out[32], uint64_t bytes);

void bench_progress(const struct bench *bench, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* ---- ask.c: questions to this node's daemon; any rank may ask, for itself ---- */

/* Fills in bench->names, as far as the daemon tells. */
void bench_ask_names(struct bench *bench);

/* What the daemon moved for the open step of @job, once all of it has arrived. false = it does not
 * say. */
bool bench_ask_moved(const struct bench *bench, const char *job, struct bench_moved *ret);

/* Seconds to each node and back, as the daemon saw it last; 0 = it does not say. Waits a while
 * until it knows. */
void bench_ask_rtt(const struct bench *bench, double ret[SEQSYNC_NODES_MAX]);

/* ---- what can be measured ---- */

void bench_attention(struct bench *bench);
void bench_exchange(struct bench *bench);
void bench_net(struct bench *bench);
void bench_reduce(struct bench *bench);

#endif
