/*
 * A step: one batch, its plan, and this rank's part of it. Begun by all ranks together, ended by
 * commit.
 */
#ifndef SEQSYNC_PLAN_H
#define SEQSYNC_PLAN_H

#include <seqsync/session.h>

#ifdef __cplusplus
extern "C" {
#endif

struct seqsync_step;

/*
 * Describes the batch and waits for its plan. Collective, with the same batch on every rank:
 * BATCH_MISMATCH names those that differ. One step at a time: INVALID if the last one is still
 * open. NO_CAPACITY (a quota: says how much would fit), NO_MEMORY, PLAN_MISMATCH, COVERAGE. @batch
 * is borrowed during the call; the step belongs to the session and lives until its commit or the
 * session's end. Steps count from 1.
 *
 * The step must be committed within the job's step timeout, 5 minutes by default, **also if all
 * that time is spent computing**; otherwise the job ends with TIMEOUT. To change it, see struct
 * seqsync_session_options.
 */
int seqsync_step_begin(struct seqsync_session *session, const struct seqsync_batch *batch,
                       struct seqsync_step **ret);

/*
 * Says which batch comes in a later step, so that its plan is made while the open step runs. Only a
 * hint: the batch need not come, and one that was not announced is planned when it begins. Not
 * collective; one rank of each node is enough. One batch is planned ahead at a time: another one
 * meanwhile is passed over. Batches that came before need no announcement: their plans are kept.
 * @batch is borrowed during the call. NO_MEMORY; waits for nobody, but for room in the socket to
 * the daemon: TIMEOUT, DAEMON_LOST.
 */
int seqsync_step_announce(struct seqsync_session *session, const struct seqsync_batch *batch);

/*
 * Balances a job in which each rank has a call of its own, such as a clip of another size. @costs
 * and @ret have an entry for each rank. A group is an aligned run of 2^k ranks, cut off at the
 * world size; run the calls of larger groups first. Every call stays with its owner unless
 * splitting is predicted to save 5 % of the time.
 *
 * Not collective, and independent of steps: equal arguments give equal groups on all ranks.
 * Errors: INVALID, NO_MEMORY, TIMEOUT, DAEMON_LOST.
 */
int seqsync_calls_plan(struct seqsync_session *session, const struct seqsync_call_cost *costs,
                       const struct seqsync_call_rates *rates, struct seqsync_call_group *ret);

/*
 * Like seqsync_calls_plan(), for ranks that have memory for only one call at a time. Each group of
 * consecutive ranks computes some of its calls together, one after another: these get a turn. It
 * then runs the others at once, each on its owner. A call gets a turn if it does not fit whole, or
 * if the others would wait for it longer than a turn costs. All groups get as many turns.
 */
int seqsync_turns_plan(struct seqsync_session *session, const struct seqsync_call_cost *costs,
                       const struct seqsync_call_rates *rates, const struct seqsync_turns *turns,
                       struct seqsync_call_group *ret);

/*
 * Like seqsync_turns_plan(), but also chooses one size for all groups: the given one, or a power of
 * two that divides it and is at least @least_size. With 0, the size stays as given.
 */
int seqsync_turns_plan_sizes(struct seqsync_session *session, const struct seqsync_call_cost *costs,
                             const struct seqsync_call_rates *rates,
                             const struct seqsync_turns *turns, uint32_t least_size,
                             struct seqsync_call_group *ret);

/*
 * Divides a call among ranks of unequal memory or speed. @devices and @ret have an entry for each
 * rank, and @ret suits seqsync_batch.shares. Each share fits its rank's free memory, if the call
 * needs @whole_bytes on one rank. Within that limit, the ranks take equally long. If nothing fits,
 * or with 0 for an unknown size, the shares follow the free memory.
 *
 * Not collective, and independent of steps. Errors: INVALID, VERSION, TIMEOUT, DAEMON_LOST.
 */
int seqsync_shares_plan(struct seqsync_session *session, const struct seqsync_device *devices,
                        uint64_t whole_bytes, uint32_t *ret);

/*
 * Joins the samples that each rank's own data loader gave it into the one batch that
 * seqsync_step_begin() needs. *ret has the sequences, masks and rectangles of all ranks in rank
 * order; free it with seqsync_batch_free(). A rank without samples gives a sequence_count of 0.
 * Seed and placement are copied from @own, and its shares are borrowed, so all ranks must give the
 * same ones. The ranks' content digests are combined.
 *
 * @ret_tokens, [world size] or NULL, receives the number of tokens that each rank gave. With these
 * counts, seqsync_all_gather() of the ranks' token ids gives them by global index, and
 * seqsync_step_indices() says which of them this rank computes.
 *
 * Collective, inside or outside a step, with the errors of an all-gather (collective.h). INVALID
 * on all ranks, and the job goes on: a rank's batch is invalid, only some ranks give a masks[], or
 * the sequences or rectangles together exceed their limit.
 */
int seqsync_batch_gather(struct seqsync_session *session, const struct seqsync_batch *own,
                         struct seqsync_batch **ret, int64_t *ret_tokens);

/* Frees a batch of seqsync_batch_gather(). Accepts NULL; returns NULL. */
struct seqsync_batch *seqsync_batch_free(struct seqsync_batch *batch);

/*
 * What this rank did, for the record and for attestation. tokens must be the plan's. What it moved
 * is counted by the library: in each exchange that it publishes in a step, a rank waits for every
 * source that it has rows of (seqsync_kv_wait), and, if it returns dK/dV there, returns them for
 * all. An exchange that no rank uses in a step is no part of it.
 *
 * In tokens, area and loss, 0 is a claim, too. Who only has a loss to report says so:
 *
 *   {.size = sizeof(a), .tokens = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS), .area = -1,
 *    .loss = x}
 */
struct seqsync_attestation {
    size_t size;    /* sizeof(struct seqsync_attestation) */
    int64_t tokens; /* rows of the token space that were computed */
    int64_t area; /* query-key pairs of SEQSYNC_SPACE_TOKENS that were computed; -1 = not counted */
    uint64_t compute_ns;       /* time computing; 0 = time since step_begin not spent in waits */
    uint64_t parameter_digest; /* of the parameters before this step's update, 0 = not given; must
                                  agree over the ranks */
    double loss; /* mean over this rank's tokens, or over all; seqctl shows the mean over the
                    ranks' tokens; NaN = none */
};

/*
 * Ends the step on all ranks together. Collective: returns when every node has every result and
 * every rank has asked. The results of the step's buckets stay readable until the next contribution
 * to them.
 * @attestation may be NULL: tokens as planned. *ret_skip (may be NULL) is 1 on all ranks if a sum
 * was non-finite and the policy is to skip. ATTESTATION (a rank computed other tokens or pairs than
 * the plan gives it, or read or returned another number of bytes; names the rank, what it did and
 * what was planned), PARAMETER_MISMATCH, NONFINITE, INVALID (contributions missing; names them).
 * The step is gone afterwards, unless @attestation itself is INVALID.
 *
 * After another error it is not known here whether the step was committed: the node that conducts
 * tells one node after another, and if it fails in between, ranks of some nodes have seen step s
 * committed and others have not. A trainer that goes on from checkpoints must take the last step
 * that all of them have.
 */
int seqsync_step_commit(struct seqsync_step *step, const struct seqsync_attestation *attestation,
                        int *ret_skip);

/*
 * Which samples a training has learned from, and how often each: the same two numbers for the same
 * samples, whatever their order, the steps that they were in and the ranks that had them. Two
 * trainings that differ in one sample, left out or repeated, differ here. Begin with zeros, add the
 * sequences of each step that was committed and not skipped, and keep it in the checkpoint.
 */
struct seqsync_samples {
    uint64_t count;
    uint64_t digest; /* of their sample_ids */
};

/* Any thread. */
void seqsync_samples_add(struct seqsync_samples *samples, const struct seqsync_sequence *sequences,
                         uint32_t count);

/* The session that @step belongs to, also after the commit. */
struct seqsync_session *seqsync_step_session(const struct seqsync_step *step);

uint64_t seqsync_step_number(const struct seqsync_step *step);
uint64_t seqsync_step_seed(const struct seqsync_step *step);
uint64_t seqsync_step_plan_digest(const struct seqsync_step *step); /* equal on all ranks */

/* What the plan does, as seqctl shows it: "searched", "data parallelism" and the like. Valid until
 * the next step begins. */
const char *seqsync_step_strategy(const struct seqsync_step *step);
/* Seconds from the end of seqsync_step_begin() to that of the commit, as this node's daemon expects
 * them by the last steps; 0: no step has told yet. */
double seqsync_step_predicted_seconds(const struct seqsync_step *step);

/* This rank's part. Arrays belong to the step and are valid until it ends. If @step has ended or is
 * NULL, or @space is out of range, the result is 0, or NULL with a count of 0. */
int64_t seqsync_step_rows(const struct seqsync_step *step,
                          enum seqsync_space space); /* tokens held; may be 0 */
int64_t seqsync_step_total(const struct seqsync_step *step,
                           enum seqsync_space space); /* tokens of all ranks together */
int64_t seqsync_step_area(const struct seqsync_step *step,
                          enum seqsync_space space); /* query-key pairs of this rank */
const struct seqsync_chunk *seqsync_step_chunks(const struct seqsync_step *step,
                                                enum seqsync_space space, uint32_t *ret_count);
const struct seqsync_tile *seqsync_step_tiles(const struct seqsync_step *step,
                                              enum seqsync_space space, uint32_t *ret_count);
const struct seqsync_source *seqsync_step_sources(const struct seqsync_step *step,
                                                  enum seqsync_space space, uint32_t *ret_count);
/* The batch's sequences, as described. */
const struct seqsync_sequence *seqsync_step_sequences(const struct seqsync_step *step,
                                                      uint32_t *ret_count);
/* Chunks of the sequence that is cut into the most, the same on all ranks: see state.h. */
uint32_t seqsync_step_turns(const struct seqsync_step *step);
int64_t seqsync_step_return_rows(const struct seqsync_step *step, enum seqsync_space space);

/*
 * For each row of this rank, in row order (arrays of seqsync_step_rows(TOKENS) entries that the
 * caller owns; any may be NULL): its global index; its position within its sequence; its sequence;
 * and the global index of the token that it should predict, the next of its sequence, or -1 for the
 * last (labels are shifted here, once, before sharding).
 */
void seqsync_step_indices(const struct seqsync_step *step, int64_t *global, int64_t *position,
                          uint32_t *sequence, int64_t *label);

/*
 * The way back to the batch's own order: ret[t], for each of seqsync_step_total(TOKENS) tokens by
 * global index, is its place among the rows of all ranks laid end to end, rank after rank, as an
 * all-gather brings them. Collective; errors of an all-gather (collective.h).
 */
int seqsync_step_order(struct seqsync_step *step, int64_t *ret);

/*
 * Brings rows of all ranks together in that order: @rows, [seqsync_step_rows(TOKENS)][width], of
 * each rank become @ret, [seqsync_step_total(TOKENS)][width], by global index. On rank @root alone,
 * and others' @ret is not used; on all ranks if it is -1. Goes through a shared buffer of the whole
 * size where it arrives. Collective, with the same width, type and root; errors as above.
 */
int seqsync_step_gather(struct seqsync_step *step, int32_t root, const void *rows, int64_t width,
                        enum seqsync_dtype dtype, void *ret);

/*
 * A random 64-bit number, a pure function of its arguments: use global token (or element) indices
 * as @counter, and one
 * @stream for each purpose (noise, timestep, dropout of layer l), and every rank count sees the
 * same numbers. Philox4x32-10 (Salmon et al., SC'11, "Parallel random numbers: as easy as 1, 2,
 * 3"), key = seed, counter = (counter, stream); the first 64 bits of the block. Any thread.
 */
uint64_t seqsync_random_u64(uint64_t seed, uint64_t stream, uint64_t counter);

#ifdef __cplusplus
}
#endif
#endif
