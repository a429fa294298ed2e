/*
 * Layout of the shared memory of one job on one node, computed alike by daemon and worker, so that
 * no offset is ever read from a message or from shared memory. Pure; all sizes are checked for
 * overflow.
 *
 *   page      node, written by the daemon only: state, ready words and counts of buckets
 *   gradient  rank: one contribution per bucket
 *   result    node: one result per bucket
 *   arena     rank: own ready words; K and V planes per exchange; two return slots (dK and dV);
 *                   dK and dV for the ranks whose rows are in the inbox's berths
 *   inbox     node: ready words of exchanges; K and V planes of remote rows per exchange; two
 * return results per local rank; berths short     job on one node: where its ranks reduce small
 * values among themselves sums      likewise, for small buckets: who has contributed, and the
 * results. These two are the only ones that several processes write, see
 * client/lib/intranode/short.h and short_bucket.h
 *
 * A ready word holds the low 32 bits of the step (or round) that it is ready for; equality is
 * readiness. Words are written with release order and FUTEX_WAKE (shared), waited on with
 * FUTEX_WAIT and a deadline. Readers never trust them for more than "go on": a lying worker can
 * spoil its own job only.
 */
#ifndef SEQSYNC_PROTO_ARENA_H
#define SEQSYNC_PROTO_ARENA_H

#include <seqsync/collective.h>
#include <seqsync/layer.h>
#include <seqsync/types.h>
#include <stdbool.h>

#define ARENA_ALIGN 64u  /* of every plane and bucket */
#define ARENA_PAGE 4096u /* unit of segment sizes in the protocol; not the kernel's page size */
#define ARENA_RETURN_SLOTS 2u /* see arena_return_slot() */
#define ARENA_WHY_MAX 192     /* bytes of an error text */

/*
 * Berths: room for the rows that a node reads of some remote ranks at a time, where it has none for
 * all of them in all exchanges. The rows of the rank that it visits as number v, see struct
 * seqsync_source, lie in berth v % count, whatever the exchange. All are of SEQSYNC_SPACE_TOKENS.
 */
struct arena_berths {
    const bool *exchanges; /* [exchange_count]: whose remote rows lie in berths; NULL: none */
    uint32_t count;        /* >= 1 if there are such exchanges */
    int64_t rows;          /* that one berth has room for */
};

/*
 * What struct seqsync_layer adds to an exchange; all zero for seqsync_session_register().
 *
 * Equal transient layers form a pool. Only its first SEQSYNC_LAYER_SLOTS members have memory, and
 * each publication of a member uses one of these exchanges for one round. The others count for the
 * planner's estimates only.
 */
struct arena_format {
    int32_t value_dim; /* 0: head_dim */
    uint16_t pool;     /* transient: the first member */
    uint8_t dtype;     /* 0: f32 */
    bool transient;
    bool is_alias; /* a member without memory */
};

/* What the layout depends on. Exchanges can be appended between steps. Borrowed by the calls. */
struct arena_schema {
    const struct seqsync_exchange_shape *exchanges;
    const struct arena_format *formats; /* [exchange_count]; NULL: all zero */
    const struct seqsync_bucket_shape *buckets;
    uint32_t exchange_count;
    uint32_t bucket_count;
    uint32_t world_size;
    uint32_t local_count;
    const bool *by_heads; /* [exchange_count] under the plan that the layout is for: no keys of it
                             are read, and none returned; NULL: all go by keys */
    struct arena_berths berths; /* likewise, on the node that the layout is for */
};

/* False if a field is out of range; @why then names it, its value and the range. */
bool arena_schema_check(const struct arena_schema *schema, char why[ARENA_WHY_MAX]);

/* Likewise, for @count more exchanges like @layer. */
bool arena_layer_check(const struct arena_schema *schema, const struct seqsync_layer *layer,
                       uint32_t count, char why[ARENA_WHY_MAX]);

/* Writes @count checked layers behind the @first exchanges of both arrays. */
void arena_layers_append(struct seqsync_exchange_shape *exchanges, struct arena_format *formats,
                         uint32_t first, const struct seqsync_layer *layer, uint32_t count);

/* An exchange as a layer, with dtype and value_dim filled in. */
struct seqsync_layer arena_layer(const struct arena_schema *schema, uint32_t exchange);

/* Whether both describe the same layer, with or without defaults filled in. */
bool arena_layers_equal(const struct seqsync_layer *a, const struct seqsync_layer *b);

static inline struct arena_format arena_format(const struct arena_schema *schema, uint32_t exchange)
{
    return schema->formats != NULL ? schema->formats[exchange] : (struct arena_format){0};
}

/* Transient layers wait for their dK/dV before the next one's begin, so one slot serves them. */
static inline uint32_t arena_return_slot(const struct arena_schema *schema, uint32_t exchange)
{
    return arena_format(schema, exchange).transient ? 0 : exchange % ARENA_RETURN_SLOTS;
}

/* Digest over shapes, never 0. */
uint64_t arena_schema_digest(const struct arena_schema *schema);

/* The type of a bucket's elements, which 0 leaves at f32, and their size. */
static inline enum seqsync_dtype arena_bucket_dtype(const struct seqsync_bucket_shape *shape)
{
    return shape->dtype == 0 ? SEQSYNC_F32 : (enum seqsync_dtype)shape->dtype;
}

static inline size_t arena_bucket_element_bytes(const struct seqsync_bucket_shape *shape)
{
    return seqsync_dtype_bytes(arena_bucket_dtype(shape));
}

/* Elements of one K row of an exchange. */
static inline size_t arena_row_elements(const struct seqsync_exchange_shape *shape)
{
    return (size_t)shape->heads_kv * (size_t)shape->head_dim;
}

/* Bytes of one row of each plane of an exchange. */
struct arena_row {
    size_t k, v;
    size_t dk, dv; /* f32 */
};
struct arena_row arena_row(const struct arena_schema *schema, uint32_t exchange);

/* Byte offsets into the page. The words are uint32_t, the counts int64_t. */
struct arena_page {
    size_t state;        /* 0 while the job runs, else the negative status, as uint32_t */
    size_t bucket_ready; /* [bucket]: result of the step */
    size_t
        bucket_skip; /* [bucket]: 1 if the result of the step is non-finite (policy skip or pass) */
    size_t bucket_count;     /* [bucket]: global count, int64_t */
    size_t collective_ready; /* [local_count][WIRE_COLLECT_SLOTS]: number of the collective */
    size_t collective_last;  /* [local_count]: number of the one that finished last */
    size_t bytes;            /* of the segment, a multiple of ARENA_PAGE */
};
bool arena_page_layout(const struct arena_schema *schema, struct arena_page *ret);

/* Byte offset of @bucket in a gradient or result segment; bucket == bucket_count gives the
 * segment's size. */
bool arena_bucket_offset(const struct arena_schema *schema, uint32_t bucket, size_t *ret);

/* Rows that one rank has under a plan, per space. */
struct arena_rows {
    int64_t rows[SEQSYNC_SPACES_N];        /* of K/V */
    int64_t return_rows[SEQSYNC_SPACES_N]; /* of the return buffer */
    int64_t near_rows; /* at most so many of these are for ranks of the same node, in
                          SEQSYNC_SPACE_TOKENS; counts if there are berths */
};

/* What near_rows is for rank @local: @local_rows[local_count][space] are the K/V rows of each. */
int64_t arena_near_rows(const int64_t (*local_rows)[SEQSYNC_SPACES_N], uint32_t local_count,
                        uint32_t local);

/* Byte offsets of berths. Each has two planes, of K and V or of dK and dV. */
struct arena_moorings {
    size_t first;
    size_t plane_bytes;
};

static inline size_t arena_berth(const struct arena_moorings *moorings, uint32_t berth,
                                 uint32_t plane)
{
    return moorings->first + (2 * (size_t)berth + plane) * moorings->plane_bytes;
}

/* What the ready word of a remote rank's rows becomes that are in a berth for the @pass-th pass of
 * the step over that exchange; no step in which there are none makes it the same. It also marks the
 * rounds of a transient exchange after the first. */
static inline uint32_t arena_pass_word(uint64_t step, uint32_t pass)
{
    return UINT32_C(1) << 31 | (uint32_t)(step * 64 + pass % 64);
}

/* Byte offsets into a rank's arena. */
struct arena_rank {
    size_t kv_ready;                     /* [exchange] words, written by the worker */
    size_t *k, *v;                       /* [exchange]: planes of rows x row elements */
    size_t return_k[ARENA_RETURN_SLOTS]; /* planes of return_rows x row elements, sized for the
                                            largest user */
    size_t return_v[ARENA_RETURN_SLOTS];
    struct arena_moorings berths; /* dK and dV */
    size_t bytes;
};
/* @planes[2 * exchange_count] is the memory of ret->k and ret->v; NULL if only sizes are wanted. */
bool arena_rank_layout(const struct arena_schema *schema, const struct arena_rows *rows,
                       size_t *planes, struct arena_rank *ret);

/* Byte offsets into the node's inbox segment. */
struct arena_inbox {
    size_t kv_ready;     /* [exchange][world_size]: remote rank's rows are in the inbox */
    size_t return_ready; /* [exchange][local_count]: local rank's sum is in the inbox */
    size_t
        return_free; /* [exchange]: all sums on this node that read its return buffers are done */
    size_t round_ready; /* [exchange]: that round of a transient exchange may begin */
    size_t *k, *v;      /* [exchange]: planes of inbox_rows x row elements */
    size_t sum_k[SEQSYNC_LOCAL_RANKS_MAX][ARENA_RETURN_SLOTS]; /* planes of the local rank's rows */
    size_t sum_v[SEQSYNC_LOCAL_RANKS_MAX][ARENA_RETURN_SLOTS];
    struct arena_moorings berths; /* K and V, then their dK and dV summed over the node */
    size_t bytes;
};
/* @inbox_rows[space] of the node; @local_rows[local_count][space]: K/V rows of each local rank.
 * @planes: as above. Both segments begin with their words, so they serve one exchange_count only.
 */
bool arena_inbox_layout(const struct arena_schema *schema,
                        const int64_t inbox_rows[SEQSYNC_SPACES_N],
                        const int64_t (*local_rows)[SEQSYNC_SPACES_N], size_t *planes,
                        struct arena_inbox *ret);

#define ARENA_SHORT_TURNS 2u /* collective n uses turn n % 2 */

/* What stands before the values of a rank, or of the result. */
struct arena_short_head {
    uint32_t dtype;
    uint32_t op;
    uint32_t bytes;
    uint32_t reserved;
};

/*
 * Byte offsets into the short way's segment. A slot is a head and SEQSYNC_ALL_REDUCE_BYTES_MAX
 * bytes right behind it, so that few values lie in the head's cache line. @state is a uint64_t.
 */
struct arena_short {
    size_t state[ARENA_SHORT_TURNS];
    size_t slots[ARENA_SHORT_TURNS]; /* [local_count + 1]: those of the ranks, then the result */
    size_t slot_bytes;               /* from one to the next */
    size_t bytes;
};
#define ARENA_TURN_SHIFT 16 /* a state word has the number of its collective from this bit on */
bool arena_short_layout(uint32_t local_count, struct arena_short *ret);

/*
 * Ranks that are all on one node sum a bucket themselves if it is partial, of f32, and of so many
 * bytes at most. Beyond, a hand-over to the daemon's lanes is short beside the sum.
 */
#define ARENA_SUM_BYTES_MAX ((size_t)4 << 20)
#define ARENA_SUMS_BYTES_MAX                                                                       \
    ((size_t)64 << 20) /* of all such buckets; the last ones are left out */

/* What a rank has contributed: the step is written last, and before the rank counts itself in. */
struct arena_share {
    uint64_t step;
    int64_t count;
};

/* Byte offsets of a small bucket. The ranks' shares stand right behind the state, in its line. */
struct arena_sum {
    size_t state;  /* uint64_t */
    size_t count;  /* int64_t: of all ranks */
    size_t taken;  /* uint64_t: parts that somebody sums, a bit each, see short_bucket.c */
    size_t summed; /* uint64_t: how many are summed */
    size_t shares; /* [local_count] */
    size_t result; /* 0 = the bucket is not summed here */
};

#define ARENA_SUM_BUCKETS_MAX 256u /* only the first buckets of a job can be summed here */

struct arena_sums {
    struct arena_sum buckets[ARENA_SUM_BUCKETS_MAX];
    size_t bytes; /* 0 = there is no small bucket, and no segment */
};
bool arena_sums_layout(const struct arena_schema *schema, struct arena_sums *ret);

static inline bool arena_sums_has(const struct arena_sums *sums, uint32_t bucket)
{
    return sums->bytes > 0 && bucket < ARENA_SUM_BUCKETS_MAX && sums->buckets[bucket].result != 0;
}

#endif
