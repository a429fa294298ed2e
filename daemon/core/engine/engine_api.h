/* Entry points of the engine. Events, actions and views are in core/types/engine.h. */
#ifndef SEQSYNC_CORE_ENGINE_ENGINE_API_H
#define SEQSYNC_CORE_ENGINE_ENGINE_API_H

#include "daemon/core/types/engine.h"

/* -ENOMEM. The caller frees it. Thread: one at a time, as for every call below. */
int engine_new(const struct engine_config *config, uint64_t now_ns, struct engine **ret);
struct engine *engine_free(struct engine *engine);

/* Never fails: what cannot be done becomes an action that says so. */
void engine_step(struct engine *engine, const struct event *event, struct actions *ret);

/* UINT64_MAX if nothing is pending, else at most a ping interval after the last event. If the next
 * one comes later than that, by more than a ping interval, the daemon has stood still: none of the
 * engine's deadlines counts that time. */
uint64_t engine_deadline_ns(const struct engine *engine);

/* Jobs known here, running first, then the last ended ones (kept while there is room). Returns the
 * count, at most max. */
uint32_t engine_jobs(const struct engine *engine, struct job_view *ret_jobs, uint32_t max);

/* The running or ended job @id; false if it is not known here. */
bool engine_job_view(const struct engine *engine, uint64_t id, struct job_view *ret);

/*
 * For whom or what job @id waits, as far as this node knows, and what they did last: "rank 2 on
 * node-b; last: return 0 of step 18, lacks a contribution to bucket 0". "" if for nothing, or the
 * job does not run here. For how long, at the last event's time.
 */
uint64_t engine_job_waits(const struct engine *engine, uint64_t id, char *ret, size_t size);

/* At the conductor: what the forming job @name waits for. */
void engine_forming_waits(const struct engine *engine, const char *name, char *ret, size_t size);

uint32_t engine_conductor(const struct engine *engine);

/* Lists the jobs that need this daemon and can pause. Returns their number. See job.h. */
uint32_t engine_pauses(const struct engine *engine, struct pause_view *ret, uint32_t max);
bool engine_job_is_asked_to_pause(const struct engine *engine, uint64_t id);

/* False if job @id does not run here. */
bool engine_job_stall(const struct engine *engine, uint64_t id, struct stall_view *ret);
void engine_peer(const struct engine *engine, uint32_t node, struct peer_view *ret);

#endif
