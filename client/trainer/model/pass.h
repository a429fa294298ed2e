/*
 * One forward and backward pass over the rows that this rank holds. A pass owns the activations of
 * those rows, layer by layer, and scratch for ROWS_MAX of them; nothing in it grows with the length
 * of the whole sequence. Keys and values are not here: they lie in the link's memory, where the
 * other ranks read them.
 *
 * Per row and layer it keeps 11 x width + heads floats: the input, q and k before and q after their
 * norm, the attention's output, both branches' outputs, the MLP before its GELU. With context it is
 * 3 x width + heads more: the input, q and output of cross-attention. Rows of a temporal layer are
 * those by places, and it keeps 2 x width more: keys and values. What is cheap to compute again
 * (norms, GELU) is.
 *
 * One thread. Errors are those of the link and of libseqsync-attention, or -ENOMEM.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_PASS_H
#define SEQSYNC_CLIENT_TRAINER_PASS_H

#include <seqsync/attention.h>

#include "client/trainer/kernels/kernels.h"
#include "client/trainer/model/condition.h"
#include "client/trainer/model/link.h"
#include "client/trainer/model/model.h"
#include "client/trainer/model/part.h"
#include "client/trainer/model/position.h"

/* One attention over the tiles of one space. */
struct attended {
    float *q;               /* [rows][width] queries as they meet the keys */
    float *o;               /* [rows][width] output */
    float *lse;             /* [rows][heads] */
    int64_t pairs_forward;  /* query-key pairs of the tiles that have been computed; -1 = the
                               library did it, not counted */
    int64_t pairs_backward; /* -1 = it has not gone back yet */
};

struct layer_rows {
    float *x_cross;        /* [rows][width] input of the layer, if it begins with cross-attention */
    struct attended cross; /* to the context */
    float *x;              /* [rows][width] input of self-attention */
    float *qk;             /* [rows][2][width] before norm and rotation */
    struct attended self;
    float *k, *v;       /* [rows][width] of a temporal layer; others' are the link's */
    float *y_attention; /* [rows][width] before the gate */
    float *u;           /* [rows][4 width] before GELU */
    float *y_mlp;       /* [rows][width] before the gate */
};

struct scratch {
    float *h;    /* [ROWS_MAX][width] after norm and modulation */
    float *x;    /* [ROWS_MAX][width] */
    float *y;    /* [ROWS_MAX][width] */
    float *wide; /* [ROWS_MAX][4 width, or the head's outputs if more] */
    float *deep; /* [ROWS_MAX][4 width] */
    float *mean; /* [ROWS_MAX] */
    float *rstd;
    float *cosine; /* [head_dim / 2] */
    float *sine;
};

struct pass {
    const struct model *model; /* borrowed */
    const struct trainer_kernels *kernels;
    struct position position;
    struct condition condition;
    struct seqsync_attention *attention;
    const struct grid *grids; /* [sequence], borrowed; the caller sets it before pass_forward */
    int64_t rows;
    int64_t context_rows;
    int64_t place_rows; /* of temporal layers */
    /* The caller fills what the model reads of these before pass_forward. */
    float *noised;          /* [rows][PATCH_VALUES] x_t */
    uint8_t *bytes;         /* [rows] of a text */
    uint8_t *context_bytes; /* [context_rows] */
    struct layer_rows *layers;
    float *context;   /* [context_rows][width] vectors of the context */
    float *d_context; /* their gradient, from all layers */
    float *x_last;    /* [rows][width] input of the head */
    /* From here on, rows or place_rows, whichever is more. */
    float *d_x; /* [rows][width] gradient of the stream, from the head down */
    float *d_o; /* [rows][width] gradient of attention's output, then of its input */
    float *d_q;
    float *d_k; /* [rows, or context_rows if more][width] */
    float *d_v;
    float *delta; /* [rows][heads] */
    struct scratch scratch;
    float *memory; /* holds all arrays of rows */
    size_t memory_floats;
};

/*
 * Makes a pass for batches of at most @sequences sequences, whose grids are nowhere longer than
 * @longest, and whose contexts are no longer than its first axis. Borrows @model. Negative errno or
 * status.
 */
int pass_init(struct pass *pass, const struct model *model, uint32_t sequences,
              const struct grid *longest);
void pass_deinit(struct pass *pass);

/* Makes room for the rows of @part. Keeps nothing of the last pass if that changes. -ENOMEM. */
int pass_resize(struct pass *pass, const struct part *part);

/* Embedding and all blocks; t[sequences] are the timesteps, NULL for a text. Leaves x_last for the
 * head. */
int pass_forward(struct pass *pass, const struct part *part, struct link *link, const double *t);

/*
 * All blocks and the embedding, after the head has filled d_x and its gradients. @count goes with
 * each bucket: how many values this rank's loss summed.
 */
int pass_backward(struct pass *pass, const struct part *part, struct link *link, int64_t count);

/*
 * Query-key pairs that each layer's self-attention, but for temporal ones, has computed since
 * pass_forward() began, to be attested: counted tile by tile, forward and, if it ran, backward.
 * Should the layers differ, it is the number of one that is not like the first. -1 if they go by
 * heads.
 */
int64_t pass_pairs(const struct pass *pass);

/* Before the head's first rows: clears its gradients. */
void pass_backward_begin(struct pass *pass, struct link *link);

#endif
