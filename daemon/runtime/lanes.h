/*
 * Lanes: the daemon's own threads for work that must not run in the loop. Sums are what a step
 * waits for, and take milliseconds; making plans and memory, and giving memory back, may take
 * seconds. So there are three lists: sums, with @count threads; frees, with one thread; and the
 * rest, where each job gets a thread of its own, up to LANES_REST_MAX at a time.
 *
 * A job is run once; its completion is reported in the loop's thread. Jobs of a list start in the
 * order of submission, except those that wait for others (see below), and may end in any order.
 *
 * Bound: jobs are embedded in what they work for. In flight are at most one admission, plan or end
 * of a job, one plan that is made ahead, one new buffer and one residual of a worker, the buffers
 * that it gives back, one sum of a bucket or of an exchange's holder, 256 units of a collective
 * over a group, and of what it has for other nodes a window of pieces (collect_wire.c) and one job
 * of a relay (collect_relay.h).
 */
#ifndef SEQSYNC_IO_LANES_H
#define SEQSYNC_IO_LANES_H

#include <stdbool.h>
#include <stdint.h>
#include <uv.h>

#define LANES_REST_MAX 128

struct lanes;

struct lane_job {
    void (*run)(struct lane_job *job); /* on a lane: touches only what the job owns or pins */
    void (*done)(struct lane_job
                     *job); /* in the loop's thread, never inside a submission; may free the job */
    struct lane_job *next;  /* lanes' own */
    uint32_t list;          /* likewise: enum lane_list */
    uint32_t awaited_lists; /* likewise: as bits, while it is held back */
    uint32_t awaited;       /* likewise: earlier jobs of these lists that are not done */
    uint64_t number;        /* likewise: in the order of submission */
};

enum lane_list { LANE_SUMS, LANE_REST, LANE_FREES, LANE_LISTS_N };

/* Of one list, for a watchdog. */
struct lane_health {
    uint32_t pending; /* jobs that are not yet done, and wait for no other job */
    uint64_t steps;   /* jobs completed and signs of progress within jobs, ever */
};

/* Starts @count threads for sums, and one for each other list. -ENOMEM, -EAGAIN. The loop must be
 * running when jobs complete. */
int lanes_new(uv_loop_t *loop, uint32_t count, struct lanes **ret);

/* Loop thread. The job belongs to the lanes until done() is called. */
void lanes_submit_sum(struct lanes *lanes, struct lane_job *job);
void lanes_submit(struct lanes *lanes, struct lane_job *job);

/* As lanes_submit(), for a job that allocates @bytes. From 1 MiB on, it starts after the jobs of
 * earlier lanes_submit_last() calls, whose memory is no longer charged but may still be in use. */
void lanes_submit_allocation(struct lanes *lanes, struct lane_job *job, uint64_t bytes);

/* As lanes_submit(), but it starts after all earlier jobs except sums are done. A charge that does
 * not fit is made after such a turn: work for a job that has ended holds its charge until then. */
void lanes_submit_turn(struct lanes *lanes, struct lane_job *job);

/*
 * The same for a sum that is over in less time than waking a lane and being woken by it takes, some
 * tens of microseconds: it runs here and now. Its completion is reported as any other's.
 */
void lanes_run_sum(struct lanes *lanes, struct lane_job *job);

/*
 * As lanes_submit(), for a job that gives memory back and may be the last to know of it: when the
 * lanes are closed, it runs here and now, and is done on return.
 */
void lanes_submit_last(struct lanes *lanes, struct lane_job *job);

/* A run() that does nothing, for lanes_submit_turn(). */
void lanes_turn(struct lane_job *job);

/* Inside run(): says that a long job gets on. In any other thread it does nothing. */
void lanes_progress(void);

/* Jobs submitted and not yet done. Loop thread. */
uint32_t lanes_pending(const struct lanes *lanes);

/* Loop thread. */
struct lane_health lanes_health(const struct lanes *lanes, enum lane_list list);

/*
 * Runs what is queued to its end, joins the threads, reports every completion, then closes the
 * handle; freed in its close callback: run the loop once more. Until then lanes_submit_last() may
 * be called. Accepts NULL.
 */
void lanes_close(struct lanes *lanes);

#endif
