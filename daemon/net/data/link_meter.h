/*
 * How fast the links from this node to others are, told from the frames that it sends anyway: bytes
 * that were acknowledged, by the time in which some were under way. Pure: no socket, no clock.
 *
 * Frames for several nodes share this node's port, and those of several nodes that of a receiver. A
 * link is worth what it could carry alone, as the planner adds up the times of a node's links; so
 * of the time that it had to share it counts only its part: that of its bytes among all. Then links
 * that share a port have the rate of the port, a fast one beside a slow one, too. A slow one has
 * all of its time: others move more beside it than a port that is as slow could give them. What is
 * for others has gone through the port when it leaves this process; a slow node acknowledges it
 * long afterwards. A receiver says what part of its port a sender had.
 *
 * A run is the time from a frame to a node that had none under way until all are acknowledged. It
 * begins and ends with the way there and back, which is known from the control plane, and taken
 * off.
 */
#ifndef SEQSYNC_IO_LINK_METER_H
#define SEQSYNC_IO_LINK_METER_H

#include <seqsync/types.h>
#include <stdbool.h>

#define LINK_METER_SAMPLES 9
#define LINK_METER_SAMPLE_BYTES (4 << 20)
#define LINK_METER_SAMPLE_NS 200e6 /* or so much time, of a slow link */
/* A shorter run says more of both ends than of the link, unless it takes long. */
#define LINK_METER_RUN_BYTES (1 << 20)
#define LINK_METER_RUN_NS 50e6
#define LINK_METER_ALONE 255 /* the part of a port that nobody else uses */

struct link_sample {
    double ns;
    double even_ns;     /* the same, each moment divided by the nodes that had frames under way */
    double shared_ns;   /* other nodes had some, too */
    double receiver_ns; /* the receiver's port was this node's for so long */
    uint64_t bytes;
    uint64_t other_bytes; /* that left for other nodes */
    uint32_t runs;        /* that began in it */
};

struct link_meter_peer {
    uint32_t stripes; /* bit i: frames are under way by stripe i */
    bool is_fresh;    /* nothing of this run is acknowledged */
    struct {          /* of the meter, up to where this peer has counted */
        uint64_t ns;
        double even_ns;
        double shared_ns;
        uint64_t other_bytes;
    } counted;
    uint64_t left_bytes;    /* for it, ever */
    struct link_sample run; /* as long as it is short */
    struct link_sample sample;
    uint64_t rates[LINK_METER_SAMPLES]; /* the last ones, bytes a second */
    uint32_t rate_count;                /* ever */
    uint64_t round_ns;                  /* there and back, with nothing in the way; 0 = not known */
    uint64_t round_last_ns;
    uint64_t received; /* bytes since the last acknowledgement to it */
    uint64_t heard;    /* meter.received after its last frame */
    uint64_t told;     /* and at that acknowledgement */
};

struct link_meter {
    uint64_t now_ns;
    double even_ns; /* with frames under way, each moment divided by the nodes that they were for */
    double shared_ns;    /* frames for several nodes were */
    uint64_t left_bytes; /* for whatever node */
    uint64_t received;
    uint32_t busy_count; /* nodes that frames are under way to */
    struct link_meter_peer peers[SEQSYNC_NODES_MAX];
};

/* What is known of a link; 0 = not yet. */
struct link_speed {
    uint64_t bytes_per_second;
    uint64_t round_ns;
};

/* A frame goes to @node by @stripe, which had none under way to it. */
void link_meter_begin(struct link_meter *meter, uint32_t node, uint32_t stripe, uint64_t now_ns);

/* @bytes for @node have left this process, or, seldom, were given up. */
void link_meter_leave(struct link_meter *meter, uint32_t node, uint64_t bytes);

/* @bytes were acknowledged, by a node whose port was ours for @part of LINK_METER_ALONE. */
void link_meter_acknowledge(struct link_meter *meter, uint32_t node, uint64_t bytes, uint32_t part,
                            uint64_t now_ns);

/* Nothing is under way any more to @node by @stripe. */
void link_meter_end(struct link_meter *meter, uint32_t node, uint32_t stripe, uint64_t now_ns);

/* A round trip of the control plane was measured; telling it again changes nothing. */
void link_meter_round(struct link_meter *meter, uint32_t node, uint64_t round_ns);

struct link_speed link_meter_speed(const struct link_meter *meter, uint32_t node);

/* As a receiver: a frame came from @node; and an acknowledgement goes to it, one of @node_count
 * nodes, to tell the part of our port that was its since the last one: 1 .. LINK_METER_ALONE. */
void link_meter_receive(struct link_meter *meter, uint32_t node, uint32_t bytes);
uint8_t link_meter_part(struct link_meter *meter, uint32_t node, uint32_t node_count);

#endif
