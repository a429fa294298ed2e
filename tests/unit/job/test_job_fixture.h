/*
 * One job of io with a loop, lanes, a quota and the expectations of the bulk plane, but no peers:
 * what a daemon does between a schema and a planned step, without a daemon. Two ranks are on this
 * node; with @nodes 2, a third is on another one.
 */
#ifndef SEQSYNC_TESTS_UNIT_TEST_JOB_FIXTURE_H
#define SEQSYNC_TESTS_UNIT_TEST_JOB_FIXTURE_H

#include "daemon/job/state/job_state.h"

#define JOB_LOCAL_RANKS 2
#define JOB_SEQUENCES_MAX 16

struct job_answer {
    uint32_t count; /* answers so far */
    uint64_t step;
    int32_t code;
    char error[256]; /* "" = done */
};

struct job_fixture {
    uv_loop_t loop;
    struct lanes *lanes;
    struct bulk *bulk;
    struct quota quota;
    struct job_host host;
    struct job *job; /* NULL once it is gone */
    struct job_answer admitted;
    struct job_answer planned;
};

void job_fixture_open(struct job_fixture *fixture, uint64_t limit_bytes);

/* Ends the job if there is one, closes everything, and requires that nothing is charged. */
void job_fixture_close(struct job_fixture *fixture);

/* A job of @nodes nodes with a schema; -ENOMEM. */
int job_fixture_new(struct job_fixture *fixture, uint32_t nodes);

/* Starts what is named and runs the loop until it is answered. True if it succeeded. */
bool job_fixture_admit(struct job_fixture *fixture);
bool job_fixture_plan(struct job_fixture *fixture, uint64_t step, int64_t tokens);
bool job_fixture_plan_many(struct job_fixture *fixture, uint64_t step, int64_t tokens,
                           uint32_t sequence_count);

/* Opens it with a job of @nodes nodes that is admitted. */
void job_fixture_start(struct job_fixture *fixture, uint64_t limit_bytes, uint32_t nodes);

/* As above, but returns when the lanes have nothing more to do, answered or not. */
void job_fixture_plan_start(struct job_fixture *fixture, uint64_t step, int64_t tokens);

/* Runs the loop until the job is gone, which the second has been told to be already. */
void job_fixture_end(struct job_fixture *fixture);
void job_fixture_wait_gone(struct job_fixture *fixture);

#endif
