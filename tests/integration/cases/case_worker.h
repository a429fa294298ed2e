/*
 * What the scenarios of case_worker share. A scenario prints what all ranks hold together, as lines
 * "name = value", numbers in hexadecimal: where bits are equal, so are the texts of all ranks, and
 * those of jobs with other rank counts.
 */
#ifndef SEQSYNC_TESTS_INTEGRATION_CASE_WORKER_H
#define SEQSYNC_TESTS_INTEGRATION_CASE_WORKER_H

#include <seqsync/exchange.h>
#include <stdbool.h>

#define CASE_SEQUENCES_MAX 16

/* The command line: "name=value" each, lengths as "5,40,17". */
struct case_arguments {
    int64_t lengths[CASE_SEQUENCES_MAX];
    int64_t offsets[CASE_SEQUENCES_MAX + 1]; /* global index of each one's first token */
    int64_t group;                           /* sequences of a step; 0: all */
    int64_t valid;                           /* tokens from this one on do not count */
    int64_t placement;                       /* enum seqsync_placement */
    int64_t mask;                            /* enum seqsync_mask */
    int64_t context;                         /* context tokens of each sequence */
    int64_t near;  /* keys before the query that a layer of local attention sees; 0: a global one */
    int64_t frame; /* tokens of one, under SEQSYNC_MASK_SPATIAL */
    int64_t role;  /* of these, enum seqsync_role */
    int64_t updates;   /* of the weights */
    int64_t scored;    /* 1: the loss is of whole sequences */
    int64_t exchanges; /* layers */
    int64_t heads;     /* of keys and values */
    int64_t head_dim;
    int64_t split; /* enum seqsync_split */
    int64_t holds; /* 1: waits after the step until it is told to end */
    int64_t rank;  /* who does something else; -1: nobody */
    uint32_t count;
};

extern struct seqsync_session *case_session;

/* Ends the process with status 3 and "rank R failed CODE: TEXT" if @r is not 0. */
void case_must(int r);

/* Ends it with status 4 and the text: what was read is wrong. */
void case_wrong(const char *format, ...) __attribute__((format(printf, 1, 2), noreturn));

/* @count + 1 elements of 0, which the caller frees. */
void *case_zeros(int64_t count, size_t size);

/* In [-1, 1), from 24 bits: exact in f32. */
float case_uniform(uint64_t stream, int64_t counter);

/* Whether this is the rank that does something else. */
bool case_is_odd(const struct case_arguments *arguments);

/* A step with sequences @first .. @first + @count of the arguments'. */
struct seqsync_step *case_begin(const struct case_arguments *arguments, uint32_t first,
                                uint32_t count);

/* Sums over all ranks, any number of values. */
void case_gather_f64(double *values, int64_t count);
void case_gather_i64(int64_t *values, int64_t count);

void case_say(const char *name, int64_t index, double value);
void case_say_all(const char *name, const int64_t *values, int64_t count);

/* The scenarios. */
void case_sum(const struct case_arguments *arguments);
void case_score_sum(const struct case_arguments *arguments);
void case_forgotten(const struct case_arguments *arguments);
void case_verify(const struct case_arguments *arguments);
void case_verify_types(const struct case_arguments *arguments);
void case_numbers(const struct case_arguments *arguments);
void case_order(const struct case_arguments *arguments);
void case_exchange(const struct case_arguments *arguments);
void case_late(const struct case_arguments *arguments);
void case_links(const struct case_arguments *arguments);
void case_transposed(const struct case_arguments *arguments);
void case_halo(const struct case_arguments *arguments);
void case_window(const struct case_arguments *arguments);
void case_versions(const struct case_arguments *arguments);
void case_attend(const struct case_arguments *arguments);
void case_heads(const struct case_arguments *arguments);
void case_places(const struct case_arguments *arguments);
void case_train(const struct case_arguments *arguments);
void case_slopes(const struct case_arguments *arguments);
void case_documents(const struct case_arguments *arguments);

#endif
