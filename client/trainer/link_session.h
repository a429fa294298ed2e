/*
 * The trainer's link over libseqsync: one exchange for each attention, one bucket for each of the
 * model's. Gradients are written straight into the session's contribution buffers.
 *
 * Errors are those of libseqsync; seqsync_session_error() has the words.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_LINK_SESSION_H
#define SEQSYNC_CLIENT_TRAINER_LINK_SESSION_H

#include <seqsync/gradient.h>
#include <seqsync/plan.h>

#include "client/trainer/model/link.h"
#include "client/trainer/model/model.h"
#include "client/trainer/model/part.h"

struct link_session {
    struct link link;                /* first: the model's view */
    struct seqsync_session *session; /* borrowed */
    struct seqsync_step *step;       /* the one that is open; NULL between steps */
    uint32_t exchanges;
    uint32_t buckets;
    struct seqsync_bucket_shape *shapes; /* [buckets] */
    float **gradients;
    uint32_t wire;    /* enum seqsync_wire, of all buckets */
    float **residual; /* [bucket] what that lost of gradients, as the last one to save took it */
    bool owes;        /* of it, to the gradients that come next. The same on all ranks; the first
                         one's are added to */
    bool pays;        /* in the open step */
    int (*is_abandoned)(void *context); /* asked in each layer; nonzero fails the step. Or NULL */
    void *abandon_context;
    bool has_context;
    bool has_places;
    uint64_t begun_ns;        /* when the open step had begun */
    double predicted_seconds; /* of the last step, from there to its commit; 0 = not known */
    double open_seconds;      /* likewise, as it was */
    struct part part;         /* of the open step */
    struct part context;      /* the part's, if there is context */
    struct part places;       /* likewise, if there are temporal layers */
};

/* Registers the exchanges and buckets of @model; collective. @split: enum seqsync_split, of
 * self-attention. @wire: enum seqsync_wire, of all buckets. Borrows @session. */
int link_session_init(struct link_session *link, struct seqsync_session *session,
                      const struct model *model, uint32_t split, uint32_t wire);
void link_session_deinit(struct link_session *link);

/* Begins a step and fills in the part. Collective. */
int link_session_begin(struct link_session *link, const struct seqsync_batch *batch);

/* For a step without a backward pass: hands in nothing for every exchange. No bucket is part of it.
 */
int link_session_forgo(struct link_session *link);

/* Waits for all mean gradients, mean[bucket]. They stay readable until the next contribution. */
int link_session_means(struct link_session *link, const float **ret_mean);

/*
 * Between steps, for who saves: brings here what the link owes, if its wire format has error
 * feedback. It is given back with the next step that is not skipped. Collective.
 */
int link_session_take_residual(struct link_session *link, const struct model *model);

/* The digest of the model's parameters, as seqsync_parameter_digest() has it. */
uint64_t link_session_digest(const struct link_session *link, const struct model *model);

/* Commits. *ret_skip is 1 if a gradient was not finite and the session skips such steps. */
int link_session_commit(struct link_session *link, const struct seqsync_attestation *attestation,
                        int *ret_skip);

#endif
