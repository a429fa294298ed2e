/* What collect_stream.c describes, collect_window.c receives and collect_wire.c moves. */
#ifndef SEQSYNC_IO_COLLECT_WIRE_H
#define SEQSYNC_IO_COLLECT_WIRE_H

#include "daemon/core/types/teams.h"
#include "daemon/job/collective/collect_relay.h"
#include "daemon/job/collective/collect_work.h"

#define COLLECT_PIECE_BYTES ((size_t)512 << 10)  /* at most */
#define COLLECT_WINDOWS_BYTES ((size_t)32 << 20) /* of all nodes together */
#define COLLECT_LINE_BYTES ((size_t)64)
#define COLLECT_PACKERS_BYTES (COLLECT_PACKERS_MAX * COLLECT_PIECE_BYTES) /* at most */

/* What a transfer is: bulk_key.part. */
enum {
    COLLECT_PART_DATA = 0,
    COLLECT_PART_RESULT = 1,
    COLLECT_PART_TABLE = 2,  /* numbers of elements, if counts do not fit */
    COLLECT_PART_RELAY = 3,  /* collect_relay.h */
    COLLECT_PART_CREDIT = 4, /* besides DATA or RESULT: that piece is taken */
};

struct collect_in;

struct collect_taker {
    struct lane_job lane;
    struct collect_in *in;
    uint32_t piece;
};

/* A stream that comes. */
struct collect_in {
    struct collect_stream stream;
    struct collect_work *work;
    uint32_t node; /* its place among the group's */
    uint32_t part;
    uint32_t piece_count;
    uint32_t taken; /* all pieces before this one */
    bool ahead[COLLECT_WINDOW_MAX];
    bool here[COLLECT_WINDOW_MAX]; /* came, and is not taken yet */
    bool passed_on; /* its sender needs something of others for it, and may wait itself */
    size_t slot_bytes;
    uint8_t *slots[COLLECT_WINDOW_MAX];
    const uint8_t
        *data[COLLECT_WINDOW_MAX]; /* of a slot's piece: in the slot, its target or its message */
    struct bulk_message *messages[COLLECT_WINDOW_MAX];
    struct collect_taker takers[COLLECT_WINDOW_MAX];
};

/* What must be here before a piece of a stream can go. */
enum collect_after {
    COLLECT_AFTER_NOTHING = 0, /* all is here */
    COLLECT_AFTER_PIECE,       /* the same piece of what comes first, or is summed here */
    COLLECT_AFTER_COVERED,     /* all that this node passes on to its team */
};

/* A stream that goes. */
struct collect_out {
    struct collect_stream stream;
    uint32_t node;
    uint32_t part;
    uint32_t piece_count;
    uint32_t next;
    uint32_t allowed; /* the receiver has room for all pieces before this one */
    bool ahead[COLLECT_WINDOW_MAX];
    enum collect_after after;
};

struct collect_packer {
    struct lane_job lane;
    struct collect_work *work;
    struct collect_out *out; /* NULL = idle */
    uint32_t piece;
    uint8_t *memory;
    uint8_t *data;         /* what is sent: in memory, in buffer, or in work->coded_result */
    struct buffer *buffer; /* a member's, with a reference; NULL = the piece is not in one */
};

/* Of the group, by place. */
struct collect_member {
    uint16_t rank;
    uint16_t node;  /* its place among the group's nodes */
    uint16_t order; /* the members by nodes, each node's ascending: node_first[] on */
    int16_t local;  /* index into the parts, -1 = on another node */
};

struct collect_wire {
    uint32_t node_count;
    uint32_t own; /* this node's place among them */
    uint32_t nodes[SEQSYNC_NODES_MAX];
    uint32_t node_first[SEQSYNC_NODES_MAX + 1];
    uint32_t ids[SEQSYNC_NODES_MAX]; /* by place: what they call the collective */
    uint32_t place_count;
    struct collect_member *members;
    struct teams teams; /* of the nodes, by place */
    uint32_t window;
    size_t piece_bytes; /* at most */
    size_t sum_bytes;   /* of an element of a node's sum */
    bool going;
    uint32_t packing;
    uint32_t turn;                     /* of the streams that go */
    uint32_t here[COLLECT_WINDOW_MAX]; /* nodes' sums of a piece that have come */
    struct collect_in *ins;
    struct collect_out *outs;
    uint32_t in_count;
    uint32_t out_count;
    uint32_t covered_first; /* of those that come: what this node passes on to its team */
    uint32_t covered_count;
    struct collect_relay *relay; /* of what goes from each to each, in teams; or NULL */
    struct collect_packer packers[COLLECT_PACKERS_MAX];
    uint32_t packer_count;
    uint8_t *relay_memory;
    uint64_t charged_bytes;
    uint64_t *tables; /* of an all-to-all: what other nodes' members give ours */
};

/* Fills in members, nodes and streams of a zeroed work->wire; collect_wire_free() frees them in
 * either case. -ENOMEM. */
int collect_streams_open(struct collect_work *work, const struct rank_set *group);

/* ---- collect_window.c ---- */

/* Of the largest piece, in whole cache lines. */
size_t collect_slot_bytes(const struct collect_stream *stream);

/* Expects a transfer of that part and number from a node, given by its place. -ENOMEM. */
int collect_expect(const struct collect_work *work, uint32_t node, uint32_t part, uint32_t piece,
                   void *data, size_t bytes);
int collect_expect_piece(struct collect_in *in, uint32_t piece);
/* A message of the relay, of no more than @room bytes. */
int collect_expect_relay(const struct collect_work *work, uint32_t node, void *data, size_t room);
void collect_forget(const struct collect_work *work, uint32_t node, uint32_t part, uint32_t slot);

/* Where the table of a node's members begins among the tables, and its length. */
uint64_t *collect_table_at(const struct collect_work *work, uint32_t node, size_t *ret_count);

/* ---- collect_wire.c ---- */

/* Sends a transfer to a node, given by its place; see job_send_bytes(). -ENOMEM. */
int collect_send(struct collect_work *work, uint32_t node, uint32_t part, uint32_t piece,
                 void *data, size_t bytes, void (*sent)(void *owner), void *owner);

/* Has a lane do what is about so many bytes long; it is given a reference to the work. */
void collect_submit(struct collect_work *work, struct lane_job *lane, size_t bytes);

/* Sends what can go. */
void collect_pump(struct collect_work *work);

/* Ends the job. */
void collect_broken(const struct collect_work *work, int32_t code, const char *text);

#endif
