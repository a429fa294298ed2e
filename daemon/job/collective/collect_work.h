/*
 * A collective at work, between job_collect.c (what ranks want, moves inside the node, life),
 * collect_wire.c (what goes to other nodes and comes from them; with collect_stream.c and
 * collect_window.c) and collect_piece.c (what a piece of that consists of). Loop thread, where
 * nothing else is said.
 *
 * Members have a rank, a place in their group, and those of this node an index into the parts.
 */
#ifndef SEQSYNC_IO_COLLECT_WORK_H
#define SEQSYNC_IO_COLLECT_WORK_H

#include "daemon/job/state/job_state.h"
#include "daemon/math/codec.h"

#include <stdatomic.h>

#define COLLECT_ALL UINT32_MAX /* members */
#define COLLECT_WINDOW_MAX 8u  /* pieces of a stream that a node can receive at once */
#define COLLECT_PACKERS_MAX 8u /* pieces under way from a node */
#define COLLECT_BLOCK_BYTES                                                                        \
    32768u /* of a sum that goes to several members: stays in a near cache */

struct collect_work;
struct collect_unit;
struct collect_wire;

/* What member @from gives to member @to, by their index; a sum is of all members, and @from is
 * COLLECT_ALL. */
struct collect_item {
    uint32_t from;
    uint32_t to;
    uint64_t count; /* elements, not 0 */
};

struct collect_work {
    struct job *job;
    struct collect_work *next; /* of the job */
    uint64_t id;
    uint32_t refs;         /* lane jobs and sends under way, and 1 until it is over */
    bool over;             /* the engine knows, or does not want to */
    uint32_t member_count; /* of this node */
    struct collect_part *parts[SEQSYNC_LOCAL_RANKS_MAX]; /* by ascending rank */
    uint32_t places[SEQSYNC_LOCAL_RANKS_MAX];            /* in the group */
    struct collect_item *items;                          /* inside the node */
    uint32_t item_count;
    struct collect_unit *units;
    uint32_t unit_count;
    uint32_t units_left;
    size_t element_bytes;
    int64_t divisor;   /* of the final sum: all members for an average, else 1 */
    uint64_t elements; /* of all items */
    atomic_bool overflow;
    uint64_t received_bytes;
    struct collect_wire *wire; /* NULL = all members are here */
    uint8_t *coded_result;     /* this node's slice of an encoded sum, as it travels; or NULL */
};

/* ---- job_collect.c ---- */

/* What the part gives to, and takes from, the member at @place of the group; NULL = nothing. */
const struct seqsync_view *collect_gives(const struct collect_part *part, uint32_t place);
const struct seqsync_view *collect_takes(const struct collect_part *part, uint32_t place);
/* The operation for reduce(): an average is a sum, of which the final one is divided. */
enum seqsync_op collect_op(const struct collect_part *part);
/* 0 of NULL. */
uint64_t collect_elements(const struct seqsync_view *view);
/* Element @at of a range in a buffer. Any thread. */
uint8_t *collect_range_at(const struct collect_work *work, const struct buffer *buffer,
                          const struct seqsync_view *view, uint64_t at);

void collect_ref(struct collect_work *work);
void collect_unref(struct collect_work *work);

/* Tells the engine how it went, once. */
void collect_end(struct collect_work *work, const struct collect_outcome *outcome);
/* The same if nothing is left to be done. */
void collect_try_end(struct collect_work *work);

/* ---- collect_window.c and collect_wire.c ---- */

/* Makes ready to receive from the other nodes of @group. -ENOMEM, or SEQSYNC_ERR_NO_CAPACITY and
 * job->error. */
int collect_wire_open(struct collect_work *work, const struct rank_set *group);
void collect_wire_free(struct collect_work *work);

/* The other nodes are ready, too, and call the collective by @ids. @unbalanced: nothing is moved,
 * but it is found out whose counts do not fit. -ENOMEM. */
int collect_wire_go(struct collect_work *work, const uint32_t *ids, bool unbalanced);

/* A BULK_COLLECT has arrived. -ENOMEM. */
int collect_wire_arrived(struct collect_work *work, const struct bulk_arrival *arrival);

bool collect_wire_is_done(const struct collect_wire *wire);

/* Nothing of it is expected any more. */
void collect_wire_forget(struct collect_work *work);

/* As job_collect_waits_for() has it. */
uint32_t collect_wire_waits_for(const struct collect_work *work, bool *ret_passed_on);

/* ---- collect_piece.c: on lanes ---- */

/* Elements [first, first + count) of what @from gives to @to, by places in the group. */
struct collect_span {
    uint32_t from;
    uint32_t to;
    uint64_t first;
    uint64_t count;
};

enum collect_stream_kind {
    COLLECT_MOVE, /* elements that one node's members give or have got, for those of another */
    COLLECT_SUM,  /* one node's sum of what the other sums up */
};

/* A run of elements from one node to another. */
struct collect_stream {
    enum collect_stream_kind kind;
    size_t element_bytes; /* on the wire, unless it is encoded */
    enum codec codec;     /* CODEC_F32 = it is not */
    uint32_t span_count;
    struct collect_span *spans;
    uint64_t elements;
    uint64_t piece_elements;
};

uint64_t collect_piece_elements(const struct collect_stream *stream, uint32_t piece);

/* What a piece takes on the wire. */
size_t collect_piece_bytes(const struct collect_stream *stream, uint32_t piece);

/* Where a piece that goes already lies, contiguous and as it travels, and in which buffer; or NULL.
 */
uint8_t *collect_piece_source(const struct collect_work *work, const struct collect_stream *stream,
                              uint32_t piece, struct buffer **ret_buffer);

/* Where a piece that comes lies contiguous in the result of its first taker; or NULL. */
uint8_t *collect_piece_target(const struct collect_work *work, const struct collect_stream *stream,
                              uint32_t piece);

/* Puts a piece together. */
void collect_piece_pack(struct collect_work *work, const struct collect_stream *stream,
                        uint32_t piece, uint8_t *to);

/* Takes a piece of COLLECT_MOVE apart. @from may be its collect_piece_target(). */
void collect_piece_take(struct collect_work *work, const struct collect_stream *stream,
                        uint32_t piece, const uint8_t *from);

/*
 * Sums a piece of COLLECT_SUM, of which @froms[node_count] are the nodes' sums in the order in
 * which they are added; NULL stands for this node's own.
 */
void collect_piece_sum(struct collect_work *work, const struct collect_stream *stream,
                       uint32_t piece, const uint8_t *const *froms, uint32_t node_count);

/* ---- collect_coded.c: the last three for an encoded stream ---- */

void collect_coded_pack(const struct collect_work *work, const struct collect_stream *stream,
                        uint32_t piece, uint8_t *to);
void collect_coded_take(const struct collect_work *work, const struct collect_stream *stream,
                        uint32_t piece, const uint8_t *from);
void collect_coded_sum(const struct collect_work *work, const struct collect_stream *stream,
                       uint32_t piece, const uint8_t *const *froms, uint32_t node_count);

/* Where a piece of this node's slice lies once it is summed. */
uint8_t *collect_coded_result(const struct collect_work *work, const struct collect_stream *stream,
                              uint32_t piece);

#endif
