/*
 * The coordinator's records of elastic jobs. Without a store they exist only here. With one, this
 * is a cache that holds for one term; each record has at most one request under way.
 */
#ifndef SEQSYNC_CORE_RECORD_H
#define SEQSYNC_CORE_RECORD_H

#include "daemon/core/types/engine.h"

#define RECORDS_MAX (2 * ENGINE_JOBS_MAX) /* those of ended jobs are replaced, oldest first */

struct engine;
struct engine_job;

struct record {
    struct job_record stored; /* generation 0: there is none */
    struct job_record next;   /* being written */
    bool known;               /* stored is what the store has */
    bool trusted;             /* no other coordinator has had a term since it was known */
    bool repairs;             /* the write under way puts it back into a restored store */
    bool unannounced;         /* this coordinator has written it, and not yet formed it */
    bool ended;               /* the job is over: with a store, until the record is deleted */
    uint64_t ended_revision;  /* that is to be deleted; UINT64_MAX = any */
    enum store_op op;
    uint64_t request;  /* under way; 0 = none */
    uint64_t retry_ns; /* after a failed request; 0 = none is due */
    uint64_t used_ns;

    /* Not stored: what this coordinator knows of the last generation. */
    uint64_t born_ns;     /* as in struct engine_job */
    uint64_t broken_ns;   /* when it ended */
    struct rank_set lost; /* seats */
    char reason[MESSAGE_TEXT_MAX];
};

struct records {
    struct record items[RECORDS_MAX];
    uint32_t count;
    uint64_t last_request;
    uint64_t restored_until_ns; /* a new term before this time is due to a restore of the store */
};

/* NULL if this coordinator has none. */
const struct record *record_find(const struct engine *engine, const char *name, uint32_t uid);

/* Finds or makes it. */
struct record *record_get(struct engine *engine, const char *name, uint32_t uid);

/* Whether record->stored may be used. If not, the store is asked, and forming_retry() follows. */
bool record_is_ready(struct engine *engine, struct record *record);

/* Replaces a record that is ready by record->next. */
void record_write(struct engine *engine, struct record *record);

/* A generation has ended: for good, or to be formed again. */
void record_job_ended(struct engine *engine, const struct engine_job *job);

void record_cancel(struct engine *engine, const char *name, uint32_t uid);

/* EVENT_STORED. */
void records_stored(struct engine *engine, const struct event *event);

/* The term has changed, or the store has gone back to an earlier state. */
void records_invalidate(struct engine *engine, bool restored);

uint64_t records_deadline_ns(const struct engine *engine);
void records_tick(struct engine *engine);

#endif
