/*
 * The transformer's shape and parameters, for both tasks: restoring noised video, and predicting
 * the next byte of a text. A model owns one array with the values of all tensors, cut into buckets:
 * the embedding, each block, the head. Within its bucket a tensor has an offset; gradients have the
 * same offsets in buffers that belong to someone else, one a bucket. A tensor that a shape has no
 * use for has 0 elements.
 *
 *   embed   x = patch w^T + b + position; c = silu(w2 silu(w1 features(t) + b1) + b2)
 *           of a text: x = vector of the byte; there is no c, and modulation is its bias alone
 *   block   with context, but not in temporal layers: x += cross-attention(norm(x), vectors of
 *           the context's bytes);
 *           (shift, scale, gate) x 2 = modulation(c); x += gate attention(norm(x) ...);
 *           x += gate mlp(norm(x) ...)
 *   head    clean patch, or logits of the next byte = w (norm(x) (1 + scale) + shift) + b
 */
#ifndef SEQSYNC_CLIENT_TRAINER_MODEL_H
#define SEQSYNC_CLIENT_TRAINER_MODEL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include <seqsync/types.h>

#define PATCH_FRAMES 2
#define PATCH_SIDE 8
#define PATCH_VALUES (PATCH_FRAMES * PATCH_SIDE * PATCH_SIDE * 3)
#define BYTE_VALUES 256

#define MODEL_WIDTH_MAX 8192
#define MODEL_LAYERS_MAX 128

/* Tokens of one sequence: patches along time, height and width; a text is a line, {bytes, 1, 1}. */
struct grid {
    int32_t t, h, w;
};

enum model_input {
    INPUT_PATCHES = 0, /* noised patches in, clean ones out */
    INPUT_BYTES = 1,   /* bytes in, logits of the next byte out */
};

struct model_shape {
    int32_t width;  /* elements of a token, a multiple of heads */
    int32_t layers; /* blocks, >= 1 */
    int32_t heads;  /* >= 1 */
    enum model_input input;
    bool context; /* tokens attend to context tokens, which are bytes; with INPUT_PATCHES only */
    bool spatial_temporal; /* every other layer attends from frame to frame, at one place, and the
                              rest within a frame; with INPUT_PATCHES only */
};

/* How a tensor starts. */
enum tensor_start {
    START_ZERO,
    START_ONE,
    START_GATES,  /* of a modulation's vectors the gates 1, shifts and scales 0 */
    START_NORMAL, /* normal, with variance 1 */
    START_LINEAR, /* normal, with variance 1 / columns */
    START_COSINE, /* the patch's lowest frequencies, see start.c; rows beyond them as LINEAR */
};

struct tensor {
    const char *name; /* static */
    int64_t rows;     /* outputs of a matrix; 1 for a vector, which has no weight decay */
    int64_t columns;
    size_t offset; /* of the first element within the bucket */
    enum tensor_start start;
};

enum embed_tensor {
    EMBED_PATCH_W,
    EMBED_PATCH_B,
    EMBED_TIME1_W,
    EMBED_TIME1_B,
    EMBED_TIME2_W,
    EMBED_TIME2_B,
    EMBED_BYTES, /* [BYTE_VALUES][width]: the vector of each byte, of the text or of the context */
    EMBED_N,
};

enum block_tensor {
    BLOCK_MODULATION_W, /* [6 width][width]: shift, scale, gate of attention, then of the MLP */
    BLOCK_MODULATION_B,
    BLOCK_QKV_W,   /* [3 width][width] */
    BLOCK_Q_SCALE, /* [head_dim] */
    BLOCK_K_SCALE,
    BLOCK_OUT_W,
    BLOCK_OUT_B,
    BLOCK_MLP1_W, /* [4 width][width] */
    BLOCK_MLP1_B,
    BLOCK_MLP2_W, /* [width][4 width] */
    BLOCK_MLP2_B,
    BLOCK_CROSS_SCALE, /* of the norm before cross-attention */
    BLOCK_CROSS_SHIFT,
    BLOCK_CROSS_Q_W,
    BLOCK_CROSS_KV_W, /* [2 width][width], of the context's vectors */
    BLOCK_CROSS_OUT_W,
    BLOCK_CROSS_OUT_B,
    BLOCK_N,
};

enum head_tensor {
    HEAD_MODULATION_W, /* [2 width][width]: shift, scale */
    HEAD_MODULATION_B,
    HEAD_OUT_W, /* [outputs][width] */
    HEAD_OUT_B,
    HEAD_N,
};

struct model {
    struct model_shape shape;
    int32_t head_dim;
    int32_t outputs; /* values that the head gives for a token: PATCH_VALUES or BYTE_VALUES */
    struct tensor embed[EMBED_N];
    struct tensor block[BLOCK_N]; /* the same for each block; temporal ones end before
                                             BLOCK_CROSS_SCALE */
    struct tensor head[HEAD_N];
    uint32_t bucket_count; /* layers + 2: embed, blocks in order, head */
    float **values;        /* per bucket, into one allocation */
    size_t *elements;      /* per bucket */
    size_t elements_total;
};

#define BUCKET_EMBED 0u
#define BUCKET_BLOCK(layer) (1u + (uint32_t)(layer))
#define BUCKET_HEAD(model) ((model)->bucket_count - 1u)

/* Why the shape cannot be built, for an error message; NULL if it can. Static. */
const char *model_shape_fault(const struct model_shape *shape);

/* Lays out the tensors and clears their values. The caller frees it. NULL: out of memory. */
struct model *model_new(const struct model_shape *shape);

/* Accepts NULL; returns NULL. */
struct model *model_free(struct model *model);

/* A value for each parameter, 0, by bucket like the model's own: in one allocation, from that of
 * bucket 0 on. NULL: out of memory. */
float **model_array_new(const struct model *model);

/* Accepts NULL; returns NULL. */
float **model_array_free(float **array);

/* The tensors of @bucket. Borrowed from the model. */
const struct tensor *model_tensors(const struct model *model, uint32_t bucket, size_t *ret_count);

/* True if @layer attends from frame to frame. What comes after the last layer does not. */
bool model_is_temporal(const struct model_shape *shape, int32_t layer);

/* The exchanges of keys and values that @shape needs, and which of them belongs to an attention of
 * @layer, which is not temporal: to tokens, or to the context. */
uint32_t model_exchanges(const struct model_shape *shape);
uint32_t model_exchange(const struct model_shape *shape, int32_t layer, enum seqsync_space space);

int64_t grid_tokens(const struct grid *grid);

/* Why no sequence can have this grid, for an error message; NULL if one can. Static. */
const char *grid_fault(const struct grid *grid);

#endif
