/*
 * How fast the links between the nodes of a job are, as all of them agree. After each step every
 * rank tells one figure that its node has measured, of a link from it to another node: one that is
 * news, if there is any. Every node hears the same in the same order, and nothing here depends on
 * anything else, so that all plan with the same figures.
 *
 * Plans take figures that are *adopted*, and those change seldom: every LINKS_TURN steps at most,
 * all at once, and only if a link has become known, or is told to be different by more than a half
 * several times in a row. Where the links differ by less than LINKS_EVEN, plans see one rate.
 *
 * Bound: LINKS_MAX links, which is each of up to 64 nodes with each. Beyond that the slowest ones
 * are kept, as far as they differ by more than links vary, and all others taken to be as fast as
 * the fastest of these. No allocation after links_init().
 */
#ifndef SEQSYNC_PLAN_LINKS_H
#define SEQSYNC_PLAN_LINKS_H

#include <stdbool.h>
#include <stdint.h>

#define LINKS_MAX 4096
#define LINKS_TURN 4
#define LINKS_EVEN 2

/* Of what goes from a node to another. */
struct link_figure {
    uint16_t to;
    uint16_t from;
    uint32_t rate;    /* kB a second, > 0 */
    uint32_t latency; /* us, one way */
};

struct link {
    struct link_figure told;    /* last */
    struct link_figure adopted; /* rate 0: not yet */
    uint32_t votes;             /* steps in a row in which it was told to be another than adopted */
    uint32_t voted;             /* the last of these steps: ranks of a node may tell the same */
};

struct links {
    struct link *items; /* by receiver, then sender */
    uint32_t count;
    uint32_t capacity;
    uint32_t steps;
    uint32_t told_most; /* the fastest rate told, when the last step ended */
    /* Of what is adopted; 0: nothing is. */
    uint32_t slowest;
    uint32_t fastest;
    struct link_figure mean; /* or what it was before, if it hardly changed */
    uint32_t version;        /* how often something was adopted */
};

/* Of a job on @node_count nodes. -ENOMEM. */
int links_init(struct links *links, uint32_t node_count);
void links_deinit(struct links *links); /* accepts zeroes */

/* NULL if it is not known. */
const struct link *links_find(const struct links *links, uint32_t to, uint32_t from);

/* Whether others should hear of this figure. */
bool links_is_news(const struct links *links, const struct link_figure *figure);

/* A rank has told it. */
void links_observe(struct links *links, const struct link_figure *figure);

/* All ranks have told theirs. True if something was adopted. */
bool links_settle(struct links *links);

/* Whether plans must know each link. */
static inline bool links_are_uneven(const struct links *links)
{
    return links->fastest > LINKS_EVEN * links->slowest;
}

/* Adopted figures for struct plan_model, both [node_count * node_count]: bytes a second, and
 * seconds. */
void links_fill(const struct links *links, uint32_t node_count, double *bandwidths,
                double *latencies);

#endif
