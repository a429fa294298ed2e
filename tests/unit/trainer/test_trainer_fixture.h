/*
 * What the trainer computes of a small model and a batch, on any number of ranks, and what its
 * definition says.
 */
#ifndef SEQSYNC_TESTS_UNIT_TEST_TRAINER_FIXTURE_H
#define SEQSYNC_TESTS_UNIT_TEST_TRAINER_FIXTURE_H

#include "test_trainer_problem.h"

/* By global index, all ranks together. */
struct answer {
    double loss;       /* the sum */
    int64_t count;     /* values in it */
    int64_t pairs;     /* query-key pairs that were computed, as the ranks count them */
    float *noised;     /* [tokens][PATCH_VALUES] of video */
    float *predicted;  /* [tokens][outputs] */
    double **gradient; /* [bucket][elements], sums over the ranks */
    int64_t *counts;   /* [bucket], sums over the ranks */
    uint32_t buckets;
};

/*
 * grids[sequences] and contexts[sequences], or NULL for no context, say how long each sequence is.
 * Parameters and data depend on @seed only. No tensor is zero: every path has a gradient.
 */
struct problem *problem_new(const struct model_shape *shape, uint32_t sequences,
                            const struct grid *grids, const int64_t *contexts, uint32_t seed);
void problem_free(struct problem *problem);

/* Forward and backward on @ranks ranks; owner[token] holds each. */
struct answer *problem_solve(const struct problem *problem, uint32_t ranks, const uint32_t *owner);
struct answer *answer_free(struct answer *answer);

/* The same with the definition of test_trainer_reference.h, for parameters @values, or the model's
 * own if NULL. */
double problem_reference(const struct problem *problem, const struct answer *noised,
                         double *const *values, double *prediction);

/* The model's parameters in double precision. Free with values_free. */
double **values_new(const struct model *model);
void values_free(double **values);

/* Uniform in (-1, 1), from a generator of the tests' own. */
double test_uniform(uint64_t *state);

#endif
