#include "daemon/core/engine/record.h"

#include "daemon/core/engine/engine_state.h"

#include <seqsync/status.h>
#include <stdio.h>

#define RETRY_NS (100 * ENGINE_MS)
#define RESTORE_NS (30000 * ENGINE_MS)
#define ANY_REVISION UINT64_MAX

const struct record *record_find(const struct engine *engine, const char *name, uint32_t uid)
{
    for (uint32_t i = 0; i < engine->records.count; i++) {
        const struct record *record = &engine->records.items[i];
        if (record->stored.uid == uid && strcmp(record->stored.name, name) == 0) {
            return record;
        }
    }
    return NULL;
}

/* There are more records than live jobs, so one of an ended job is found. */
static struct record *oldest_unused(struct engine *engine)
{
    struct record *oldest = NULL;

    for (uint32_t i = 0; i < RECORDS_MAX; i++) {
        struct record *record = &engine->records.items[i];
        const struct engine_job *job = engine_running(engine, record->stored.name);
        const struct forming *forming = forming_find(engine, record->stored.name);
        const bool live = (job != NULL && job->uid == record->stored.uid) ||
                          (forming != NULL && forming->uid == record->stored.uid);
        if (!live && (oldest == NULL || record->used_ns < oldest->used_ns)) {
            oldest = record;
        }
    }
    return oldest != NULL ? oldest : &engine->records.items[0];
}

struct record *record_get(struct engine *engine, const char *name, uint32_t uid)
{
    struct records *records = &engine->records;
    const struct record *found = record_find(engine, name, uid);
    struct record *record = found != NULL ? &records->items[found - records->items] : NULL;

    if (record == NULL) {
        record = records->count < RECORDS_MAX ? &records->items[records->count++]
                                              : oldest_unused(engine);
        *record = (struct record){.stored.uid = uid,
                                  .known = !engine->config.has_store,
                                  .born_ns = engine->now_ns,
                                  .broken_ns = engine->now_ns};
        (void)snprintf(record->stored.name, sizeof(record->stored.name), "%s", name);
    }
    record->used_ns = engine->now_ns;
    return record;
}

static void ask(struct engine *engine, struct record *record, enum store_op op)
{
    struct action *action = outbox_action(&engine->out, ACTION_STORE);

    record->op = op;
    record->request = ++engine->records.last_request;
    record->retry_ns = 0;
    action->store.op = op;
    action->store.request = record->request;
    action->store.term = engine->term;
    action->store.record = op == STORE_WRITE ? &record->next : &record->stored;
}

bool record_is_ready(struct engine *engine, struct record *record)
{
    if (!engine->config.has_store) {
        return true;
    }
    if (record->request != 0 || engine->now_ns < record->retry_ns) {
        return false;
    }
    if (!record->known) {
        ask(engine, record, STORE_READ);
        return false;
    }
    const uint64_t revision = record->stored.revision;
    if (record->ended && revision != 0 &&
        (record->ended_revision == ANY_REVISION || record->ended_revision == revision)) {
        ask(engine, record, STORE_DELETE);
        return false;
    }
    record->ended = false;
    return true;
}

static void written(struct record *record, uint64_t revision)
{
    record->stored = record->next;
    record->stored.revision = revision;
    record->unannounced = true;
    rank_set_clear(&record->lost);
}

static void tell_finished(struct engine *engine, const struct record *record, enum store_op op)
{
    struct action *action = outbox_action(&engine->out, ACTION_FINISHED);

    action->store.op = op;
    action->store.record = &record->stored;
}

void record_write(struct engine *engine, struct record *record)
{
    if (engine->config.has_store) {
        ask(engine, record, STORE_WRITE);
    } else {
        if (record->ended) {
            tell_finished(engine, record, STORE_DELETE);
        }
        record->ended = false;
        written(record, 0);
    }
}

static void forget(struct record *record)
{
    record->stored.generation = 0;
    record->stored.revision = 0;
    record->stored.seat_count = 0;
    record->unannounced = false;
}

static void end(struct engine *engine, struct record *record, uint64_t revision)
{
    record->ended = true;
    record->ended_revision = revision;
    record->reason[0] = '\0';
    if (engine->config.has_store) {
        (void)record_is_ready(engine, record);
    } else {
        forget(record);
        tell_finished(engine, record, STORE_WRITE);
    }
}

void record_job_ended(struct engine *engine, const struct engine_job *job)
{
    struct record *record = record_get(engine, job->name, job->uid);

    if (!seqsync_is_recoverable(job->end.code)) {
        end(engine, record, record->ended ? record->ended_revision : record->stored.revision);
        return;
    }
    record->broken_ns = engine->now_ns;
    const int32_t rank = job->end.rank;
    const bool has_rank = rank >= 0 && (uint32_t)rank < job->world_size;
    /* The text has the generation's ranks, but an operator restarts the launcher's. */
    if (has_rank && job->seats[rank] != rank) {
        (void)snprintf(record->reason, sizeof(record->reason),
                       "rank %d was started as rank %u: %.400s", rank, job->seats[rank],
                       job->end.text);
    } else {
        (void)snprintf(record->reason, sizeof(record->reason), "%s", job->end.text);
    }
    if (has_rank &&
        (job->end.code == SEQSYNC_ERR_WORKER_LOST || job->end.code == SEQSYNC_ERR_TIMEOUT)) {
        rank_set_add(&record->lost, job->seats[rank]);
    }
}

void record_cancel(struct engine *engine, const char *name, uint32_t uid)
{
    end(engine, record_get(engine, name, uid), ANY_REVISION);
}

/* Goes on with a deletion or a repair, or with the job that waits for the record. */
static void resume(struct engine *engine, struct record *record)
{
    const bool asks = record->ended || (record->trusted && record->stored.generation > 0);

    if (!asks || record_is_ready(engine, record)) {
        forming_retry(engine, record->stored.name);
    }
}

void records_stored(struct engine *engine, const struct event *event)
{
    const struct job_record *answer = event->stored.record;
    struct record *record = NULL;

    for (uint32_t i = 0; i < engine->records.count && event->stored.request != 0; i++) {
        record = engine->records.items[i].request == event->stored.request
                     ? &engine->records.items[i]
                     : record;
    }
    if (record == NULL) {
        engine_drop(engine, "an answer of the store that nobody waits for");
        return;
    }
    const bool repairs = record->op == STORE_WRITE && record->repairs;
    record->repairs = false;
    record->request = 0;
    record->known = answer != NULL;
    if (answer == NULL) {
        record->unannounced = false;
        record->retry_ns = engine_after(engine->now_ns, RETRY_NS);
        return;
    }
    if (record->op == STORE_READ && record->trusted && !record->ended &&
        answer->generation < record->stored.generation) {
        outbox_trace(&engine->out, TRACE_NOTICE, "storing the record of job %s in etcd again",
                     record->stored.name);
        record->stored.revision = answer->revision;
        record->next = record->stored;
        record->repairs = true;
        ask(engine, record, STORE_WRITE);
        return;
    }
    record->trusted = true;
    if (repairs) {
        record->stored.revision = record->ended_revision = answer->revision;
    } else if (record->op == STORE_WRITE) {
        written(record, answer->revision);
    } else if (record->op == STORE_DELETE || answer->revision == 0) {
        forget(record);
    } else {
        if (answer->revision != record->stored.revision) {
            rank_set_clear(&record->lost);
        }
        record->stored = *answer;
    }
    resume(engine, record);
}

void records_invalidate(struct engine *engine, bool restored)
{
    if (restored) {
        engine->records.restored_until_ns = engine_after(engine->now_ns, RESTORE_NS);
    }
    for (uint32_t i = 0; i < engine->records.count; i++) {
        struct record *record = &engine->records.items[i];
        record->known = false;
        record->trusted &= engine->now_ns < engine->records.restored_until_ns;
        record->repairs = false;
        record->unannounced = false;
        record->request = 0;
        record->retry_ns = engine->now_ns + 1;
        record->ended = record->ended && record->ended_revision != ANY_REVISION;
    }
    /* What a former term knew of its jobs may be out of date. */
    engine->records.count = engine_conducts(engine) ? engine->records.count : 0;
}

uint64_t records_deadline_ns(const struct engine *engine)
{
    uint64_t deadline = UINT64_MAX;

    for (uint32_t i = 0; i < engine->records.count; i++) {
        const uint64_t retry_ns = engine->records.items[i].retry_ns;
        deadline = retry_ns != 0 ? engine_earlier(deadline, retry_ns) : deadline;
    }
    return deadline;
}

void records_tick(struct engine *engine)
{
    for (uint32_t i = 0; i < engine->records.count; i++) {
        struct record *record = &engine->records.items[i];
        if (record->retry_ns != 0 && engine->now_ns >= record->retry_ns) {
            record->retry_ns = 0;
            resume(engine, record);
            return; /* one a tick: it may refuse as many workers as there can be ranks */
        }
    }
}
