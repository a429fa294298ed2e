#include "daemon/core/engine/regroup.h"

#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"

#include <stdio.h>

static bool is_present(const struct forming *forming, uint32_t seat)
{
    return seat < forming->world_size && forming->rank_nodes[seat] != FORMING_ABSENT;
}

static bool is_survivor(const struct forming *forming, uint32_t seat)
{
    return is_present(forming, seat) && rank_set_has(&forming->survivors, seat);
}

/* Without a record, as after the restart of a coordinator without a store, any seat counts. */
static bool is_recorded(const struct job_record *record, uint32_t seat)
{
    return record->generation == 0 ||
           (seat < record->seat_count && record->nodes[seat] != FORMING_ABSENT);
}

struct presence {
    bool survivor;
    bool recorded;
    bool recorded_survivor;
};

static struct presence presence_of(const struct forming *forming, const struct job_record *record)
{
    struct presence found = {false, false, false};

    for (uint32_t seat = 0; seat < forming->world_size; seat++) {
        const bool recorded = is_present(forming, seat) && is_recorded(record, seat);
        found.survivor |= is_survivor(forming, seat);
        found.recorded |= recorded;
        found.recorded_survivor |= recorded && is_survivor(forming, seat);
    }
    return found;
}

/* Whether a seat of the last generation is absent, and not known to be lost. */
static bool expects_more(const struct engine *engine, const struct forming *forming,
                         const struct record *record)
{
    for (uint32_t seat = 0; seat < record->stored.seat_count; seat++) {
        const uint32_t node = record->stored.nodes[seat];
        if (node < engine->config.node_count && liveness_is_up(&engine->liveness, node) &&
            !is_present(forming, seat) && !rank_set_has(&record->lost, seat)) {
            return true;
        }
    }
    return record->stored.generation == 0 && forming->joined < forming->world_size;
}

static bool is_written(const struct forming *forming, const struct record *record)
{
    return record->unannounced && record->stored.seat_count == forming->world_size &&
           memcmp(record->stored.nodes, forming->rank_nodes,
                  forming->world_size * sizeof(forming->rank_nodes[0])) == 0;
}

enum regroup_verdict regroup_decide(struct engine *engine, struct forming *forming)
{
    struct record *record = record_get(engine, forming->name, forming->uid);
    const uint64_t quorum_ns = forming->quorum_ns;

    forming->regroup_ns = UINT64_MAX;
    if (!record_is_ready(engine, record)) {
        return REGROUP_WAIT;
    }
    if (is_written(forming, record)) {
        return REGROUP_FORM;
    }
    const struct presence found = presence_of(forming, &record->stored);
    const bool ended = engine->config.has_store ? record->stored.generation == 0 : record->ended;
    if (found.survivor && ended) {
        return REGROUP_ENDED;
    }
    forming->quorum_ns = UINT64_MAX;
    if (!found.recorded || (forming->joined < forming->world_size &&
                            (forming->joined < forming->min_ranks || !found.recorded_survivor))) {
        return REGROUP_WAIT;
    }
    forming->quorum_ns = engine_earlier(quorum_ns, engine->now_ns);
    const uint64_t until_ns = engine_after(forming->quorum_ns, engine->config.regroup_ns);
    if (found.survivor && engine->now_ns < until_ns && expects_more(engine, forming, record)) {
        forming->regroup_ns = until_ns;
        return REGROUP_WAIT;
    }
    if (!found.survivor) {
        record->born_ns = forming->since_ns;
        record->reason[0] = '\0';
    }
    const uint64_t last = record->stored.generation - (record->unannounced ? 1 : 0);
    record->next = record->stored;
    record->next.generation = 1 + (last > forming->generation ? last : forming->generation);
    record->next.seat_count = forming->world_size;
    memcpy(record->next.nodes, forming->rank_nodes, sizeof(record->next.nodes));
    record_write(engine, record);
    return record->request == 0 ? REGROUP_FORM : REGROUP_WAIT;
}

void regroup_announce(struct engine *engine, const struct forming *forming, struct entry *entry)
{
    struct record *record = record_get(engine, forming->name, forming->uid);
    const bool unexplained = record->reason[0] == '\0' && forming->generation > 0;

    record->unannounced = false;
    entry->generation = record->stored.generation;
    entry->formed.age_ns = engine->now_ns - record->born_ns;
    entry->formed.min_ranks = forming->min_ranks;
    entry->formed.wanted_ranks = forming->world_size;
    (void)snprintf(entry->formed.reason, sizeof(entry->formed.reason), "%s",
                   unexplained ? "the coordinator was lost or restarted" : record->reason);
}

static void find_seats(const struct forming *forming, bool present, struct rank_set *ret)
{
    rank_set_clear(ret);
    for (uint32_t seat = 0; seat < forming->world_size; seat++) {
        if (is_present(forming, seat) == present) {
            rank_set_add(ret, seat);
        }
    }
}

void regroup_after_commit(struct engine *engine, struct engine_job *job)
{
    const struct forming *forming = forming_find(engine, job->name);
    struct rank_set arrived;
    struct job_end end;

    if (forming == NULL || !engine_job_is_live(job) || forming->min_ranks != job->min_ranks) {
        return;
    }
    find_seats(forming, /* present= */ true, &arrived);
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        rank_set_remove(&arrived, job->seats[rank]);
    }
    if (rank_set_count(&arrived) > 0) {
        fail_regroup(&end, &arrived);
        engine_job_fail(engine, job, &end);
    }
}

bool regroup_is_pending(const struct engine *engine, const struct forming *forming)
{
    const struct record *record = record_find(engine, forming->name, forming->uid);

    return forming->min_ranks != 0 &&
           (forming->generation > 0 || (record != NULL && record->stored.generation > 0));
}

void regroup_explain(const struct engine *engine, const struct forming *forming, struct text *text)
{
    const struct engine_job *running = engine_running(engine, forming->name);
    const struct record *record =
        forming->min_ranks != 0 ? record_find(engine, forming->name, forming->uid) : NULL;
    struct rank_set missing;

    find_seats(forming, /* present= */ false, &missing);
    if (running != NULL && running->min_ranks != 0 && forming->min_ranks != 0) {
        text_add(text, "the next commit, to join the running job");
    } else if (record != NULL && (!record->known || record->request != 0)) {
        text_add(text, "etcd");
    } else if (record != NULL && !presence_of(forming, &record->stored).recorded) {
        text_add(text, "a rank of generation %llu; if none is left, run seqctl cancel %s",
                 (unsigned long long)record->stored.generation, forming->name);
    } else if (rank_set_count(&missing) == 0) {
        text_add(text, "an earlier job of this name to end");
    } else {
        text_ranks(text, &missing);
        text_add(text, " to join");
        if (regroup_is_pending(engine, forming)) {
            text_add(text, " (it has %u and needs %u%s)", forming->joined, forming->min_ranks,
                     forming->joined >= forming->min_ranks ? ", with one of its last generation"
                                                           : "");
        }
    }
}
