/*
 * What the workers of the numerics tests compute, as plain data: batches, the values that go into
 * them, and the numbers that must come out.
 *
 * The model is a layer of attention for each exchange: q, k and v are data times weights that are
 * all 1; its loss is the mean over the counted tokens of the sum of (o - target)^2 / 2, and the
 * parameter gradient is that of the weights. All data are functions of (seed, global index), so
 * every rank, and every rank count, sees the same.
 *
 * One thread. Out of memory ends the program.
 */
#ifndef SEQSYNC_TESTS_INTEGRATION_NUMERICS_H
#define SEQSYNC_TESTS_INTEGRATION_NUMERICS_H

#include <seqsync/exchange.h>
#include <stdbool.h>

#define NUMERICS_EXCHANGES_MAX 5
#define NUMERICS_SEQUENCES_MAX 12
#define NUMERICS_WIDTH_MAX 256 /* numbers of a row, all heads */
#define NUMERICS_BANDS 3       /* rectangles of a sequence */
#define NUMERICS_PLAIN 3       /* buckets beside the one of the weights */

enum numerics_stream {
    STREAM_SHAPE = 1,
    STREAM_Q,
    STREAM_K,
    STREAM_V,
    STREAM_TARGET,
    STREAM_CK,
    STREAM_CV,
    STREAM_COUNTED,
    STREAM_BUCKET = 100,
    STREAM_PARAMETER = 200,
};

/* Which tokens the loss counts. */
enum numerics_counted {
    COUNTED_NONE,
    COUNTED_FIRST, /* one token */
    COUNTED_MOST,
    COUNTED_ALL,
};

struct heads {
    int32_t heads, heads_kv, head_dim;
    uint32_t space; /* enum seqsync_space */
};

/* The layers of a job. Plain buckets have values of their own, not made by a layer. */
struct model {
    const char *name;
    uint32_t exchange_count;
    struct heads exchanges[NUMERICS_EXCHANGES_MAX];
    uint32_t plain_count; /* 0 or NUMERICS_PLAIN; the bucket of the weights comes after them */
};

/* "small", "long" or "tiny"; NULL if there is no such model. */
const struct model *model_find(const char *name);

/* Fills the shapes of all buckets; returns how many. */
uint32_t model_buckets(const struct model *model,
                       struct seqsync_bucket_shape ret[NUMERICS_PLAIN + 1]);

/* Numbers of a row of q, and of a row of k, in an exchange. */
int32_t heads_width(const struct heads *heads);
int32_t heads_width_kv(const struct heads *heads);

/* ---- batches ---- */

struct batch {
    struct seqsync_batch batch; /* points into this struct: not to be moved */
    struct seqsync_sequence sequences[NUMERICS_SEQUENCES_MAX];
    struct seqsync_mask_shape masks[SEQSYNC_SPACES_N][NUMERICS_SEQUENCES_MAX]; /* of other layers */
    struct seqsync_rectangle rectangles[NUMERICS_BANDS * NUMERICS_SEQUENCES_MAX];
    int64_t offsets[NUMERICS_SEQUENCES_MAX + 1];
    int64_t context_offsets[NUMERICS_SEQUENCES_MAX + 1];
    enum numerics_counted counted;
};

/* A random batch of about @tokens_max tokens at most. */
void batch_draw(struct batch *ret, uint64_t seed, int64_t tokens_max);

/* One sequence of @tokens, causal; @window > 0: that sees as many tokens before it, and no more. */
void batch_one(struct batch *ret, uint64_t seed, int64_t tokens, int64_t window);

/*
 * The table: each length under each layout (full, causal, window, packed documents, documents of
 * all masks). Rows are numbered by length first. Each model has its own lengths.
 */
#define NUMERICS_LAYOUTS 5
uint32_t table_rows(const struct model *model);
void batch_row(struct batch *ret, const struct model *model, uint32_t row);

int64_t batch_tokens(const struct batch *batch);
int64_t batch_keys(const struct batch *batch, uint32_t space);
bool batch_sees(const struct batch *batch, uint32_t space, int64_t query, int64_t key);
bool batch_counts(const struct batch *batch, int64_t token);
int64_t batch_counted(const struct batch *batch);

/* The first and one past the last key of the query's own sequence. */
void batch_key_range(const struct batch *batch, uint32_t space, int64_t query, int64_t *ret_first,
                     int64_t *ret_end);

/* ---- data ---- */

/* In [-1, 1), from 24 bits: exact in f32. */
float uniform(uint64_t seed, uint64_t stream, uint64_t counter);

/* A row of @count numbers. */
void fill(uint64_t seed, enum numerics_stream stream, int64_t global, int32_t count, float *ret);

/* Adds to the sums of the plain bucket @bucket what @token gives to its @count elements, @times. */
void plain_add(uint64_t seed, uint32_t bucket, int64_t token, double times, uint64_t count,
               double *sum);

/* calloc that does not fail. */
void *zeros(size_t count, size_t size);

/* ---- numbers ---- */

enum numerics_tensor {
    TENSOR_O,
    TENSOR_DQ,
    TENSOR_DK,
    TENSOR_DV,
    TENSORS_N,
};

/* Of one exchange, over all tokens and keys of the batch. */
struct layer_numbers {
    double *tensors[TENSORS_N]; /* [tokens or keys][width] */
    double *bounds;             /* [TENSORS_N], what another computation may differ by */
    double *noise_q;            /* [tokens]: what the sums of a row of dQ are made of, in total */
    double *noise_k, *noise_v;  /* [keys] */
    float *q, *k, *v;           /* what the reference reads; NULL before its first query */
    double *p;                  /* of the keys that a query sees, */
    int64_t *seen;              /* which are these */
};

/* All that comes out of a batch. One flat array, so that it can be kept in a file. */
struct numbers {
    struct layer_numbers layers[NUMERICS_EXCHANGES_MAX];
    double *plain;         /* means of the plain buckets, one after the other */
    double *plain_bounds;  /* [NUMERICS_PLAIN] */
    double *weights;       /* the mean gradient of the weights: for each exchange of q, k, v */
    double *weight_bounds; /* as many */
    double *loss;          /* one: the sum over all counted tokens */
    double *flat;
    size_t count; /* doubles in flat */
};

/* All zero. Freed by numbers_free. */
void numbers_new(struct numbers *ret, const struct model *model, const struct batch *batch);
void numbers_free(struct numbers *numbers);

/* Everything, by the naive reference in double precision. */
void numbers_reference(struct numbers *numbers, const struct model *model,
                       const struct batch *batch);

/*
 * The naive reference, a query at a time: for masks under which no query sees a later key, the
 * numbers after n queries are those of a sequence of n tokens. Afterwards numbers_finish makes the
 * means and bounds for the first @tokens; it may be called again and again. @batch is borrowed.
 */
void numbers_add_query(struct numbers *numbers, const struct model *model,
                       const struct batch *batch, int64_t query);
void numbers_finish(struct numbers *numbers, const struct model *model, const struct batch *batch,
                    int64_t tokens);

/* false: the file cannot be written, or is not there, or is not of this batch; errno may say why.
 */
bool numbers_save(const struct numbers *numbers, const char *path);
bool numbers_load(struct numbers *numbers, const char *path);

#endif
