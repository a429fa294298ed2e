/*
 * What daemons say to each other, as plain data. io turns these into protobuf and back, and has
 * validated every field (ranges, counts, names) before the engine sees one. Pointers are borrowed
 * for the call that carries the message.
 */
#ifndef SEQSYNC_CORE_MESSAGE_H
#define SEQSYNC_CORE_MESSAGE_H

#include "daemon/core/types/rank_set.h"

#include <seqsync/types.h>
#include <stdbool.h>

#define MESSAGE_TEXT_MAX 512 /* bytes of a text or hint, with its NUL */

/* How the hint of each timeout ends. */
#define FAIL_RAISE_STEP "raise SEQSYNC_STEP_TIMEOUT (default: [timeouts] step, limit: job-max)"
#define FAIL_RAISE_JOIN "raise SEQSYNC_JOIN_TIMEOUT (default: [timeouts] join, limit: job-max)"

/* Why a job ended. Copied by value: an end is rare. */
struct job_end {
    int32_t code; /* enum seqsync_status as a number; 0 = every rank left in good order */
    int32_t rank; /* culprit, -1 = nobody in particular */
    int32_t node; /* culprit's node, -1 = none */
    /* 0 = the culprit is certain. Else it may only be waiting itself: of all nodes that say such a
     * thing, the conductor believes the one with the least, see work_progress(). */
    uint32_t progress;
    char text[MESSAGE_TEXT_MAX];
    char hint[MESSAGE_TEXT_MAX];
};

enum gather_kind {
    GATHER_REGISTER = 1, /* per rank: digest of the schema; payload = a uint64_t, the bytes that its
                            node has for steps. The agreed one carries all of them, in rank order */
    GATHER_BATCH = 2,    /* per rank: digest of the batch */
    GATHER_PLAN = 3,     /* per node: digest of the plan; the node is ready to receive */
    GATHER_REDUCE = 4,   /* per rank: values, type, operation */
    GATHER_COMMIT = 5,   /* per rank: its node is prepared; payload = one rank_report */
    GATHER_LEAVE = 6,    /* per rank: it leaves in good order */
    GATHER_KINDS_N = 7,
};

/* How fast the link from a rank's node to another is. */
struct link_report {
    uint32_t rate;    /* kB a second; 0: nothing is told */
    uint16_t node;    /* that receives */
    uint16_t latency; /* us, one way; UINT16_MAX = that or more */
};

/* What a rank reports when it commits, and its node of the step; the agreed COMMIT carries
 * world_size of them, in rank order, or a MESSAGE_REPORTS after it. */
struct rank_report {
    int64_t tokens;
    uint64_t compute_ns;
    uint64_t wait_ns;
    uint64_t kv_remote_bytes;
    double loss; /* NaN = none */
    /* Digest of the exchanges and buckets that are used in the step, as the rank's node has seen
     * it: never 0, and the same on all ranks. */
    uint64_t used;
    /* How well the exchange of keys, values and their gradients, that of gradient buckets, and
     * collectives hid behind computing: the node's transfers and sums were under way for so long,
     * and the rank waited for them for so long; the rest of wait_ns is for collectives. */
    uint64_t kv_busy_ns;
    uint64_t kv_wait_ns;
    uint64_t gradient_busy_ns;
    uint64_t gradient_wait_ns;
    uint64_t gradient_bytes; /* of buckets, that came to the node */
    struct link_report link; /* one at a time: all nodes know of all links after some steps */
    uint64_t collect_busy_ns;
    uint64_t collect_bytes; /* of collectives, that came to the node */
};
_Static_assert(sizeof(struct rank_report) * SEQSYNC_RANKS_MAX < 116 * 1024,
               "an agreed commit fits a peer frame");

enum message_kind {
    MESSAGE_JOIN = 1,
    MESSAGE_GATHER = 2,
    MESSAGE_AGREED = 3,
    MESSAGE_FAIL = 4,
    MESSAGE_COLLECT = 5,    /* to the conductor */
    MESSAGE_COLLECT_GO = 6, /* from the conductor */
    MESSAGE_REPORTS = 7,    /* from the conductor, by way of a node of each team */
    MESSAGE_PAUSE = 8,      /* to and from the conductor */
};

enum pause_state {
    PAUSE_UNABLE = 0, /* a daemon stops without waiting for the job */
    PAUSE_ABLE = 1,   /* its ranks poll */
    PAUSE_ASKED = 2,  /* a daemon wants to stop */
    PAUSE_DONE = 3,   /* no rank needs a daemon at present */
};

/* From the conductor, it tells a node that the job's ranks have asked for a longer join timeout. */
struct message_join {
    char job[SEQSYNC_NAME_MAX + 1];
    char slurm_name[SEQSYNC_NAME_MAX + 1];
    uint32_t rank;
    uint32_t world_size;
    uint32_t nonfinite;
    uint32_t uid;             /* the worker's */
    uint32_t step_timeout_ms; /* that the worker asks for, or its node's default */
    uint32_t join_timeout_ms;
    uint32_t min_ranks;  /* not 0: the job is elastic, and rank is a seat */
    uint64_t generation; /* that the worker survives; 0 = none */
    bool leave;          /* the worker went away before the job was formed */
};

struct message_gather {
    enum gather_kind kind;
    uint64_t sequence;
    uint32_t member; /* rank, or node for GATHER_PLAN */
    uint64_t digest;
    uint32_t dtype;
    uint32_t op;
    bool skip;
    uint32_t payload_bytes;
    const void *payload;
};

struct message_agreed {
    enum gather_kind kind;
    uint64_t sequence;
    uint64_t digest;
    bool skip;
    uint32_t payload_bytes;
    const void *payload;
};

/* A rank has begun a collective over a group that spans nodes, or that is within one and waits for
 * long. What the last rank on a node says means, besides, that the node is ready to receive. */
struct message_collect {
    uint32_t rank;
    uint32_t id; /* the node's own number of the collective, not 0; the same for all its ranks */
    uint64_t digest;
    uint64_t balance; /* 0 in the sum over all members if each takes what the others give it */
    uint64_t tag;
    uint64_t count; /* of an all-reduce's elements, else 0 */
    bool blocking;  /* the rank does nothing else meanwhile */
    struct rank_set group;
};

/* All members have begun it, and called the same. */
struct message_collect_go {
    uint32_t ids[SEQSYNC_NODES_MAX]; /* each node's own number, 0 where no member is */
    bool unbalanced;                 /* somebody gives what another does not take: find out who */
};

/*
 * What all ranks reported of a committed step, where the nodes of a job form teams (teams.h). So
 * many reports for so many nodes would be nearly all that a conductor has to send; so each team's
 * first node gets them and passes them on. The commit itself does not take that way.
 */
struct message_reports {
    uint64_t step;
    uint32_t payload_bytes; /* world_size of struct rank_report */
    const void *payload;
};

struct message {
    enum message_kind kind;
    /*
     * Once the job is formed, its own. Before that, generation is 0 and job is a ticket that the
     * node of the worker draws for each join: MESSAGE_JOIN carries it, and a MESSAGE_FAIL with it
     * says that the conductor refuses that join.
     */
    uint64_t job;
    uint64_t generation;
    union {
        struct message_join join;
        struct message_gather gather;
        struct message_agreed agreed;
        struct job_end fail;
        struct message_collect collect;
        struct message_collect_go collect_go;
        struct message_reports reports;
        enum pause_state pause;
    };
};

enum entry_kind {
    ENTRY_JOB_FORMED = 1,
    ENTRY_JOB_ENDED = 2,
};

/* An entry of the control log. */
struct entry {
    enum entry_kind kind;
    uint64_t index; /* set by the log */
    bool again; /* likewise: it was committed before, and is told to a node that may have missed it
                 */
    uint64_t job;
    uint64_t generation;
    union {
        struct {
            char name[SEQSYNC_NAME_MAX + 1];
            char slurm_name[SEQSYNC_NAME_MAX + 1];
            uint64_t age_ns; /* since its first rank joined */
            uint32_t nonfinite;
            uint32_t uid; /* of all its workers */
            uint32_t world_size;
            uint32_t step_timeout_ms; /* 0 = each node's default */
            uint32_t direct_nodes;    /* of teams_init(); 0 = TEAMS_DIRECT_DEFAULT */
            uint32_t bulk_stripes;    /* that plans take links to have; 0 = one */
            uint16_t rank_nodes[SEQSYNC_RANKS_MAX];
            uint32_t min_ranks; /* not 0: it is elastic, and has the rest */
            uint32_t wanted_ranks;
            uint16_t seats[SEQSYNC_RANKS_MAX]; /* by rank, ascending */
            char reason[MESSAGE_TEXT_MAX];     /* why the generation before ended */
        } formed;
        struct job_end ended;
    };
};

/* The rank that the launcher gave to @rank of a formed job. */
static inline uint32_t entry_seat(const struct entry *entry, uint32_t rank)
{
    return entry->formed.min_ranks != 0 ? entry->formed.seats[rank] : rank;
}

#endif
