/* The parts of an answer to seqctl. Their memory is freed when the next question comes. */
#ifndef SEQSYNC_DRIVER_ANSWER_H
#define SEQSYNC_DRIVER_ANSWER_H

#include "daemon/driver/driver_private.h"

#define ANSWER_JOBS_MAX (ENGINE_JOBS_MAX * 2)
#define ANSWER_ANY_USER UINT32_MAX

/* Zeroed; NULL without memory. */
void *answer_take(struct driver *driver, size_t bytes);

/* "" if there is no memory: a question must not end the daemon. */
char *answer_text(struct driver *driver, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

void answer_error(struct driver *driver, Seqsync__Admin__Answer *answer, int32_t code,
                  const char *text, const char *hint);

/* --- answer_jobs.c; @uid restricts each call to one user's jobs, or is ANSWER_ANY_USER --- */

/* Fills answer->jobs: running, forming, then ended ones. */
void answer_jobs(struct driver *driver, uint32_t uid, Seqsync__Admin__Answer *answer);

/* The running or forming job @name. Otherwise NULL, with an error in @answer. */
Seqsync__Admin__Job *answer_find_job(struct driver *driver, const char *name, uint32_t uid,
                                     Seqsync__Admin__Answer *answer);

Seqsync__Admin__Hidden *answer_hidden(struct driver *driver, uint64_t bytes, uint64_t busy_ns,
                                      uint64_t wait_ns);

/* Wait time of a rank that was for neither K/V nor buckets. */
uint64_t collect_wait_ns(const struct rank_report *report);

/* max / mean of the ranks' compute times, or of @predicted if that is not NULL; 0 = unknown. */
double job_imbalance(const struct job_view *view, const double *predicted);

/* --- answer_members.c; @change may be NULL --- */
void answer_members(struct driver *driver, const Seqsync__Admin__MemberChange *change,
                    Seqsync__Admin__Answer *answer);

/* --- answer_runs.c: completes @job if it is a run, or a part of one --- */
void answer_run(struct driver *driver, const struct job_view *view, Seqsync__Admin__Job *job);

/* --- answer_shards.c --- */
void answer_shards(struct driver *driver, const char *name, uint32_t uid,
                   Seqsync__Admin__Answer *answer);

/* Gives each running part among the jobs of @answer the verdict of its run. */
void answer_parts_of_runs(const Seqsync__Admin__Answer *answer);

#endif
