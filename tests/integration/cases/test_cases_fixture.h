/*
 * Jobs of case_worker, on two nodes if no other number is asked for: starts one on any number of
 * ranks, requires that all ranks print the same text, and finds numbers in it.
 *
 * One thread. What does not hold fails the cmocka test that asks.
 */
#ifndef SEQSYNC_TESTS_INTEGRATION_TEST_CASES_FIXTURE_H
#define SEQSYNC_TESTS_INTEGRATION_TEST_CASES_FIXTURE_H

#include "tests/support/cluster.h"

#define CASES_NODES 2

/* Both for cmocka_run_group_tests(). */
int cases_start(void **state);
int cases_stop(void **state);

/* As cases_start(), on another number of nodes. */
void cases_start_on(uint32_t nodes);

struct cluster *cases_cluster(void);

/* Name of the job that was started last. */
const char *cases_job(void);

/* The arguments of case_worker. */
#define CASE(...) ((const char *const[]){"case_worker", __VA_ARGS__, NULL})

/* Starts a job, its ranks in equal runs over the nodes. */
void cases_begin(uint32_t ranks, const char *const *argv);

/* Waits for the job to succeed on all ranks. What each of them printed; the caller frees it. */
char *cases_end(void);

char *cases_run(uint32_t ranks, const char *const *argv);

/* Runs a job that must end with @code on all ranks, in words that name @culprit, before any of them
 * has a result. */
void cases_run_failing(uint32_t ranks, const char *const *argv, const char *code,
                       const char *culprit);

/* The last loss of the last job, as seqctl shows it. */
double cases_shown_loss(void);

/* Likewise what it found when it compared itself with sequences that are not cut: differences of
 * the loss and of gradients. */
void cases_shown_verdict(double ret[2]);

/* The number printed as "name[index] = ". */
double cases_value(const char *text, const char *name, int64_t index);

/* Requires the line "name = values". */
void cases_expect_all(const char *text, const char *name, const int64_t *values, int64_t count);

/* Requires "name[0]" to "name[count - 1]" of both texts to be equal within @bound of the largest;
 * 0 = equal bits. */
void cases_expect_near(const char *text, const char *wanted, const char *name, int64_t count,
                       double bound);

#endif
