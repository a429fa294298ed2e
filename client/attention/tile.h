/* What the calls on tiles check and look up alike, and what the calls on layers use of them. */
#ifndef SEQSYNC_ATTENTION_TILE_H
#define SEQSYNC_ATTENTION_TILE_H

#include <stdint.h>

#include "client/attention/block.h"

/* Sets the text of seqsync_attention_error() for this thread and returns @status. */
int attention_fail(int status, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Converts @count elements from the dtype of the shape to f32. */
void attention_widen(const struct seqsync_attention *attention, float *to, const void *from,
                     int64_t count);

/* Converts @count elements to the dtype of the shape. Rounds to nearest even; NaN stays NaN. */
void attention_narrow(const struct seqsync_attention *attention, void *to, const float *from,
                      int64_t count);

/* SEQSYNC_ERR_INVALID, with a message from @function, unless @least <= @value <= @most. */
int range_check(const char *function, const char *name, int64_t value, int64_t least, int64_t most);

/* Likewise unless all @count @pointers are set. @names has their names, separated by spaces. */
int pointers_check(const char *function, const char *names, const void *const *pointers,
                   size_t count);

#define POINTERS_CHECK(function, names, ...)                                                       \
    pointers_check(function, names, (const void *const[]){__VA_ARGS__},                            \
                   sizeof((const void *const[]){__VA_ARGS__}) / sizeof(const void *))

/* SEQSYNC_ERR_LAYOUT unless rows of @heads x @width elements can have @stride. */
int stride_check(const char *function, const char *name, int64_t stride, int32_t heads,
                 int32_t width);

/* For the calls that take float pointers and one stride for Q and O, and one for K and V. */
int f32_check(const char *function, const struct seqsync_attention *attention, int64_t q_stride,
              int64_t kv_stride);

/* The K/V head that query head @head reads. */
static inline int32_t tile_head_kv(const struct seqsync_attention *attention, int32_t head)
{
    return (int32_t)((int64_t)head * attention->heads_kv / attention->heads);
}

/* One pass over one tile. Threads only read it. */
struct tile_pass {
    const struct seqsync_attention *attention;
    const struct seqsync_tile *tile;
    struct seqsync_attention_operands operands; /* no stride is 0 */
    int32_t heads;                              /* of the tensors */
    struct band band;
    int64_t size_q; /* queries and keys of a block */
    int64_t size_k;
    int64_t blocks_q;
    int64_t blocks_k;
    float keep_scale; /* of the weights that dropout keeps */
};

/* Checks the caller's @operands, except for their pointers, and copies them to @ret. */
int operands_read(const char *function, const struct seqsync_attention *attention,
                  const struct seqsync_attention_operands *operands,
                  struct seqsync_attention_operands *ret);

/* Checks @tile and fills @ret. @operands are already checked. */
int tile_pass_init(const char *function, const struct seqsync_attention *attention,
                   const struct seqsync_tile *tile,
                   const struct seqsync_attention_operands *operands, struct tile_pass *ret);

/* The threads that are worth waking for @tasks tasks with @products matrix products a block. */
int32_t tile_pass_threads(const struct tile_pass *pass, int64_t tasks, int products);

/* The inputs of one head of the tensors, from the tile's first query and key on. */
struct tile_head {
    int32_t index;
    int32_t index_kv;
    struct head_rows q;
    struct head_rows k;
    struct head_rows v;
    struct head_rows d_o; /* backward */
};

struct tile_head tile_pass_head(const struct tile_pass *pass, int32_t head);

struct score_options tile_pass_options(const struct tile_pass *pass, int32_t head,
                                       const struct block *block);

#endif
