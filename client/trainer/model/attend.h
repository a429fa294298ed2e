/*
 * Attention of this rank's rows over the tiles of its part, keys and values coming from all ranks
 * by the link. Own tiles are computed while those of others are still on their way; in the backward
 * pass it is the other way round, so that what others wait for leaves first. Both orders are fixed,
 * hence a repeated run has equal bits.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_ATTEND_H
#define SEQSYNC_CLIENT_TRAINER_ATTEND_H

#include "client/trainer/model/pass.h"

/* Which attention: over the tokens themselves, or over the context. */
struct attend {
    const struct part *keys; /* the part in the keys' space: its tiles, and the own rows of keys */
    uint32_t exchange;
    struct attended *layer; /* its q goes in; o and lse come out */
};

/* Fills the layer's q, and the own rows of keys and values. */
typedef void attend_project(struct pass *pass, const struct part *part, int32_t layer, float *k,
                            float *v);

/* Projects, publishes the own K and V, and goes from the layer's q and everybody's K, V to its o
 * and lse. */
int attend_forward(struct pass *pass, const struct part *part, struct link *link,
                   const struct attend *attend, int32_t layer, attend_project *project);

/*
 * From the pass's d_o to d_q, and to d_k and d_v over the own queries alone. What belongs to others
 * has been handed to the link.
 */
int attend_backward(struct pass *pass, struct link *link, const struct attend *attend);

/* Waits for what others computed for the own keys and values, and adds it to d_k and d_v. By heads
 * it is in them already. */
int attend_collect(struct pass *pass, struct link *link, const struct attend *attend);

#endif
