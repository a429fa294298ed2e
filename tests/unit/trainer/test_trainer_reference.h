/*
 * The trainer's model by its definition: double precision, one loop for each sum, nothing shared
 * with the code under test but the names and places of the tensors.
 */
#ifndef SEQSYNC_TESTS_UNIT_TEST_TRAINER_REFERENCE_H
#define SEQSYNC_TESTS_UNIT_TEST_TRAINER_REFERENCE_H

#include "test_trainer_problem.h"

/*
 * The loss, a sum: of squared errors of the predicted clean patches, or in nats of the bytes that
 * follow. @values[bucket] are the parameters. Of video, @noised[tokens][PATCH_VALUES] is the input
 * and
 * @clean the target. @prediction[tokens][outputs], if not NULL, takes what the head gives.
 */
double reference_loss(const struct problem *problem, double *const *values, const double *noised,
                      const double *clean, double *prediction);

#endif
