/*
 * K/V exchange of one attention layer: every rank publishes the keys and values of its own rows;
 * every rank reads those that its tiles need, in place, and hands back dK/dV for the rows of
 * others.
 *
 * Order within a step, for each exchange:
 *
 *   forward   write kv_buffer rows, kv_publish; for each tile kv_wait(tile.source), compute
 *
 *   backward  for each tile again kv_wait (returns at once), compute into own dK/dV and the return
 *             buffer; return_publish; return_wait gives the sum of the other ranks' dK/dV for the
 *             own rows: add it to the own share
 *
 * Where some layers see the tokens through another mask, a window say, their exchanges are of
 * SEQSYNC_SPACE_TOKENS_2 or _3, and every batch says in masks[] how they see its sequences. Tokens
 * lie in one place for all layers, chosen for the work of all of them: each space counts by how
 * many exchanges it has.
 *
 * Published K/V stay readable by all until the step is committed, or until a transient layer
 * (layer.h) is released. The buffers belong to the session.
 *
 * What a node's ranks read of other nodes is fetched as soon as it is published, and kept. Where
 * the node has no memory for all of it, layers that name their @heads have the rows of as many
 * remote ranks there as fit, at a time (seqsync_step_berths()), and those are fetched again for the
 * backward pass. Results have the same bits. seqsync_attention_forward() and _backward() do this by
 * themselves.
 *
 * Shapes: f32, rows x heads_kv x head_dim, contiguous (row stride heads_kv * head_dim); K and V are
 * two such planes. layer.h adds other types of K and V, and another dimension of V and dV.
 */
#ifndef SEQSYNC_EXCHANGE_H
#define SEQSYNC_EXCHANGE_H

#include <seqsync/plan.h>
#include <seqsync/session.h>

#ifdef __cplusplus
extern "C" {
#endif

/*
 * What changes places between ranks in a layer of self-attention. By keys: each rank attends for
 * its own tokens, and reads the keys that these see. By heads: each rank attends in some heads, all
 * of them or a part of the queries; queries, keys and values go there, outputs come back (heads.h).
 * Results are the same but for rounding. A batch with SEQSYNC_MASK_RECTANGLES or _SPATIAL always
 * goes by keys.
 *
 * What is faster is predicted for links of 10 Gbit/s for each of the daemons' bulk stripes, and
 * ranks of 50 GFLOP/s, so that it is the same in each run; in a batch with SEQSYNC_PLACE_MEASURED
 * for those that there are, as seen in the steps before.
 *
 * By keys, a node's last queries of a long sequence may see many keys of another node. These
 * queries can then go there, and their outputs come back (loan.h). Tiles are then of others'
 * queries, too, so that this is done only if no exchange of SEQSYNC_SPACE_TOKENS is KEYS or without
 * @heads: all its layers are left to seqsync_attention_forward() and _backward(), or know of loans.
 * The plan counts these pairs with the rank that computes them.
 */
enum seqsync_split {
    SEQSYNC_SPLIT_AUTO = 0, /* by heads, or by keys with queries that travel, where a step is
                               predicted to be faster then, by 5 % of the layer or more */
    SEQSYNC_SPLIT_KEYS = 1, /* and queries stay */
    SEQSYNC_SPLIT_HEADS = 2,
    SEQSYNC_SPLIT_QUERIES = 3, /* by keys, and queries travel wherever that saves bytes */
};

struct seqsync_exchange_shape {
    uint32_t space;        /* enum seqsync_space: keys, and the mask that they are seen through */
    int32_t heads_kv;      /* >= 1 */
    int32_t head_dim;      /* >= 1 */
    uint32_t forward_only; /* 1: never returns dK/dV (evaluation); saves the return buffers */
    /* Of SEQSYNC_SPACE_TOKENS_2 and _3, where the mask is part of the model and not of the batch:
     * query q sees the keys q - window_left .. q + window_right of its sequence, each at most
     * SEQSYNC_TOKENS_MAX. The same in all exchanges of a space; batches then have no masks[] of it.
     * Both 0: the batch says what is seen. For halos: halo.h. */
    uint32_t window_left;
    uint32_t window_right;
    uint32_t heads; /* query heads, >= heads_kv, of a layer that seqsync_attention_forward() and
                       _backward() compute, in SEQSYNC_SPACE_TOKENS; 0: always by keys */
    uint32_t split; /* enum seqsync_split, with @heads */
};

/* The form in which a bucket's values travel between nodes. On one node nothing is encoded, and all
 * give the bits of EXACT. */
enum seqsync_wire {
    SEQSYNC_WIRE_EXACT = 0, /* sums are what gradient.h says of the type */
    SEQSYNC_WIRE_BF16 = 1,  /* half the bytes of f32: each value is rounded to bf16 */
    SEQSYNC_WIRE_INT8 = 2,  /* 66 bytes for 256: a scale for each 64 values; error feedback */
};

/* One gradient bucket: a run of consecutive elements reduced together. gradient.h says how. */
struct seqsync_bucket_shape {
    uint64_t elements; /* of dtype, >= 1 */
    uint32_t role;  /* SEQSYNC_PARTIAL: sum over ranks; SEQSYNC_REPLICATED: each rank has the whole,
                       rank 0's counts */
    uint16_t dtype; /* enum seqsync_dtype; 0 is SEQSYNC_F32 */
    uint16_t wire;  /* enum seqsync_wire; buckets of f32, bf16 and f16 only */
};

/*
 * Says once, before the first step, what this job exchanges and aggregates; exchanges and buckets
 * are then known by their index. seqsync_session_add_layers() adds exchanges later. Collective:
 * returns when all ranks have registered. Either count may be 0. Borrows during the call.
 * SCHEMA_MISMATCH names the ranks that differ; NO_CAPACITY (a quota), NO_MEMORY.
 */
int seqsync_session_register(struct seqsync_session *session,
                             const struct seqsync_exchange_shape *exchanges,
                             uint32_t exchange_count, const struct seqsync_bucket_shape *buckets,
                             uint32_t bucket_count);

/* The shape that @exchange was registered with. INVALID if it was not. */
int seqsync_step_exchange(struct seqsync_step *step, uint32_t exchange,
                          struct seqsync_exchange_shape *ret);

/* 1 if this step's plan has the layer computed by heads: then its keys are not published to others,
 * and only seqsync_attention_forward() and _backward() may follow. Equal on all ranks. An
 * attestation's area is the plan's all the same. */
int seqsync_step_by_heads(const struct seqsync_step *step, uint32_t exchange);

/* Where to write K and V of this rank's rows. *ret_k and *ret_v stay valid until the step ends or
 * the layer is released. INVALID; LAYOUT: the layer is not f32. */
int seqsync_kv_buffer(struct seqsync_step *step, uint32_t exchange, float **ret_k, float **ret_v);

/* The rows are complete: everyone may read them. Once per exchange and step, or once until a
 * transient layer's release: DUPLICATE. Writing afterwards is an error. Waits for nobody, but for
 * room in the socket to the daemon: TIMEOUT, DAEMON_LOST. */
int seqsync_kv_publish(struct seqsync_step *step, uint32_t exchange);

/*
 * Waits until the keys and values of @source (index into seqsync_step_sources() of the exchange's
 * space) are here, and gives their planes: row 0 is the source's view row 0, as counted by
 * seqsync_tile.k_row. Read-only memory. INVALID also for the own rows before they are published;
 * else as every call that waits for other ranks (session.h).
 */
int seqsync_kv_wait(struct seqsync_step *step, uint32_t exchange, uint32_t source,
                    const float **ret_k, const float **ret_v);

/*
 * The return buffer of this exchange: return_rows rows for dK and for dV, cleared to 0. There are
 * two, for exchanges of even and of odd index: waits until the last one of the same kind has been
 * summed; INVALID if that is not even published, or this exchange is forward only; DUPLICATE if its
 * own is published already; else as every call that waits. Fill it by seqsync_tile.return_row.
 * Valid until return_publish.
 *
 * All transient layers use the buffer of the even exchanges. For them a second backward pass is no
 * DUPLICATE: this call sends the published K/V again, and kv_wait waits for them again.
 */
int seqsync_return_buffer(struct seqsync_step *step, uint32_t exchange, float **ret_dk,
                          float **ret_dv);

/* The return buffer is complete (call it also when return_rows is 0). Once per exchange and step,
 * or per backward pass of a transient layer: DUPLICATE. Waits as kv_publish does: TIMEOUT,
 * DAEMON_LOST. */
int seqsync_return_publish(struct seqsync_step *step, uint32_t exchange);

/*
 * Waits for the sum over all other ranks of dK/dV for this rank's own rows (all rows; zero where
 * nobody read them), in a fixed order. Read-only; valid until this rank's return_publish of another
 * exchange that uses the same return buffer, the layer's release, or the step's end. INVALID before
 * the own return_publish; else as every call that waits.
 */
int seqsync_return_wait(struct seqsync_step *step, uint32_t exchange, const float **ret_dk,
                        const float **ret_dv);

/*
 * How many remote ranks' rows of this exchange the node has in memory at a time; 0: all that it
 * reads, which need no more than the calls above. Else these are for the sources that are not
 * local, in every pass through them, forward or backward:
 *
 *   kv_pass; for each such source, in their order: [return_berth,] kv_wait, compute, kv_release
 *
 * The ranks of a node must make the same passes in the same order, after their kv_publish; one of
 * them, if anything is returned, is the backward one, between return_buffer and return_publish.
 */
uint32_t seqsync_step_berths(const struct seqsync_step *step, uint32_t exchange);

/* Begins a pass; @backward: 1 or 0. INVALID: there are no berths, or nothing is published. Waits as
 * kv_publish does: TIMEOUT, DAEMON_LOST. */
int seqsync_kv_pass(struct seqsync_step *step, uint32_t exchange, uint32_t backward);

/* Where dK and dV for the rows of @source go in the backward pass: seqsync_source.return_rows rows,
 * cleared to 0, the first of which tiles call seqsync_source.return_row. Waits as kv_wait, which
 * then returns at once. */
int seqsync_return_berth(struct seqsync_step *step, uint32_t exchange, uint32_t source,
                         float **ret_dk, float **ret_dv);

/* This rank is done with the rows of @source, and with dK and dV for them: another rank's may take
 * their place. Once in a pass, after their kv_wait: else INVALID. Errors as kv_pass. */
int seqsync_kv_release(struct seqsync_step *step, uint32_t exchange, uint32_t source);

#ifdef __cplusplus
}
#endif
#endif
