/* The engine's state, for the files of this folder. */
#ifndef SEQSYNC_CORE_ENGINE_STATE_H
#define SEQSYNC_CORE_ENGINE_STATE_H

#include "daemon/core/engine/forming.h"
#include "daemon/core/engine/job.h"
#include "daemon/core/engine/join.h"
#include "daemon/core/engine/record.h"
#include "daemon/core/state/liveness.h"
#include "daemon/core/types/outbox.h"

#define ENGINE_DEPOSED "another node coordinates now"
#define ENGINE_MS UINT64_C(1000000) /* in ns */

struct engine {
    struct engine_config config;
    uint64_t now_ns;   /* of the event in hand, see engine_time_ns() */
    uint64_t stood_ns; /* for how long this daemon has stood still */
    uint32_t conductor;
    uint64_t term;
    struct outbox out;
    struct liveness liveness;
    struct joins joins;
    struct formings formings; /* at the conductor */
    struct engine_job *jobs[ENGINE_JOBS_MAX];
    uint32_t slots;         /* of these three tables, only so many have ever been used */
    uint32_t worker_max;    /* the highest handle that has said hello */
    uint64_t dropped;       /* events and messages about what is no more */
    struct records records; /* at the conductor */
};

static inline void engine_use_slot(struct engine *engine, uint32_t slot)
{
    engine->slots = slot < engine->slots ? engine->slots : slot + 1;
}

static inline bool engine_conducts(const struct engine *engine)
{
    return engine->config.node == engine->conductor;
}

/*
 * A time that an event tells, on the engine's own clock. That clock stands while the daemon stands
 * still: who could not listen does not know whether others were silent, or late.
 */
static inline uint64_t engine_time_ns(const struct engine *engine, uint64_t ns)
{
    return ns > engine->stood_ns ? ns - engine->stood_ns : 0;
}

/*
 * Deadlines are staggered, so that who knows most speaks first: a node that misses its own workers
 * at the deadline itself, one that misses something of another node half a grace later, the
 * conductor after a whole one.
 */
static inline uint64_t engine_grace_ns(const struct engine_job *job)
{
    const uint64_t share = job->step_timeout_ns / 8;

    return share < UINT64_C(1000000000) ? share : UINT64_C(1000000000);
}

/* Counts and traces what is dropped. */
void engine_drop(struct engine *engine, const char *what);

/* Whether a live job that is not elastic needs @node. */
bool engine_needs(const struct engine *engine, uint32_t node);

/* The running job of that name, or NULL. */
struct engine_job *engine_running(const struct engine *engine, const char *name);

/* A sum of deadlines that cannot pass the end of time. */
static inline uint64_t engine_after(uint64_t from_ns, uint64_t duration_ns)
{
    return from_ns > UINT64_MAX - duration_ns ? UINT64_MAX : from_ns + duration_ns;
}

static inline uint64_t engine_earlier(uint64_t a, uint64_t b)
{
    return a < b ? a : b;
}

#endif
