/*
 * How fast the ranks of a job are, from what they said of their last steps. The compute time of a
 * rank in a step is taken to be
 *
 *     unit x slowness of the rank x (query-key pairs + token_work x tokens)
 *
 * with one unit and one token_work for the job. Slowness is relative: what makes all ranks slower
 * alike, such as a first step or a busy network, changes only the unit.
 *
 * Two uses. speeds_predict() takes the newest figures. Plans take figures that are *adopted*, and
 * those change seldom: a rank's only if it deviates from them by more than its job's ranks usually
 * vary, in two steps if by much, in more if by less; and all of them only if the step gets so much
 * shorter that this pays for making new plans. Who has just changed may do so again sooner: the
 * first figure of a rank that shares its processor is too good.
 *
 * Every node sees the same reports in the same order, and nothing here depends on anything else, so
 * all nodes adopt the same figures at the same step. No allocation after speeds_init().
 */
#ifndef SEQSYNC_PLAN_SPEEDS_H
#define SEQSYNC_PLAN_SPEEDS_H

#include <stdbool.h>
#include <stdint.h>

#define SPEEDS_WINDOW 9   /* steps that are looked back on for a rank */
#define SPEEDS_TOTALS 16  /* and for what a pair and a token take */
#define SPEEDS_FULL 1000  /* of the fastest rank, for struct plan_input */
#define SPEEDS_SLOWEST 16 /* times slower than the fastest: who gets no work cannot be timed */

/* What a rank did in a step. */
struct speeds_sample {
    int64_t pairs;  /* query-key pairs, of all spaces */
    int64_t tokens; /* that it held */
    uint64_t compute_ns;
};

struct speeds {
    uint32_t rank_count;
    uint32_t step_count; /* in the window */
    uint32_t total_count;
    uint64_t kind; /* of the last step */
    /* The last steps, oldest first, in sum over ranks that took neither long nor short; pairs and
     * tokens are those that a rank of slowness 1 would have computed in the time. */
    struct speeds_total {
        double ns;
        double pairs;
        double tokens;
    } totals[SPEEDS_TOTALS];
    double unit_ns;    /* of one pair; 0: no step yet */
    double token_work; /* pairs */
    double noise;      /* by which a rank's time usually differs from that of the step before */
    float *ratios;     /* [SPEEDS_WINDOW][rank_count], newest first: time by what is adopted, 1 for
                          most */
    double *slowness;  /* [rank_count], adopted: 1 .. SPEEDS_SLOWEST */
    int8_t *changed;   /* [rank_count], by that: 1 it had become slower, -1 faster, 0 neither */
    /* For struct plan_input, adopted. */
    uint32_t *rank_speeds; /* [rank_count], 1 .. SPEEDS_FULL */
    int64_t plan_token_work;
};

/* All ranks are equal. @token_work: 0 .. PLAN_TOKEN_WORK_MAX, what is known before the first step.
 * The caller calls speeds_deinit() in any case. 0, -ENOMEM. */
int speeds_init(struct speeds *speeds, uint32_t rank_count, double token_work);
void speeds_deinit(struct speeds *speeds);

/*
 * A step is over: @samples[rank_count]. @kind: steps of different kinds, such as with and without a
 * backward pass, take different times for the same work. True if other figures are adopted.
 */
bool speeds_observe(struct speeds *speeds, const struct speeds_sample *samples, uint64_t kind);

/* Nanoseconds that @rank will compute; 0 before the first step. */
double speeds_predict(const struct speeds *speeds, uint32_t rank, int64_t pairs, int64_t tokens);

/* How fast a rank was last, beside others: one of 1 is twice as fast as one of 0.5. */
double speeds_of(const struct speeds *speeds, uint32_t rank);

#endif
