#include "daemon/core/engine/collective.h"

#include "daemon/base/err.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/engine/meeting.h"
#include "daemon/core/state/gather.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdlib.h>

int collectives_init(struct collectives *collectives, uint32_t local_count)
{
    *collectives = (struct collectives){.count = 0};
    collectives->items =
        calloc((size_t)COLLECTIVES_OF_RANK * local_count, sizeof(*collectives->items));
    return collectives->items != NULL ? 0 : err_origin(-ENOMEM);
}

void collectives_deinit(struct collectives *collectives)
{
    free(collectives->items);
    *collectives = (struct collectives){.items = NULL};
}

static void collective_remove(struct collectives *collectives, struct collective *collective)
{
    const size_t place = (size_t)(collective - collectives->items);

    collectives->count--;
    memmove(collective, collective + 1, (collectives->count - place) * sizeof(*collective));
}

/* ---- beginning ---- */

/* Fails the job and answers false if a rank cannot begin that. */
static bool begin_is_legal(struct engine *engine, struct engine_job *job, uint32_t local,
                           const struct event *event)
{
    const struct rank_set *group = event->collect.group;
    const struct local_rank *rank = &job->locals[local];
    struct job_end end;

    assert(event->collect.slot < COLLECTIVES_OF_RANK);
    if (rank->left || job->phase != PHASE_STEPPING) {
        fail_rank(&end, &job->roster, rank->rank, SEQSYNC_ERR_INVALID,
                  rank->left ? "goes on after it has left the job"
                             : "begins to work before it has registered");
        engine_job_fail(engine, job, &end);
        return false;
    }
    if (job->collectives_open.busy[local][event->collect.slot]) {
        fail_rank(&end, &job->roster, rank->rank, SEQSYNC_ERR_DUPLICATE,
                  "begins a collective in the place of one that is under way");
        engine_job_fail(engine, job, &end);
        return false;
    }
    if (!rank_set_has(group, rank->rank)) {
        fail_rank(&end, &job->roster, rank->rank, SEQSYNC_ERR_INVALID,
                  "begins a collective over a group that it is not in");
        engine_job_fail(engine, job, &end);
        return false;
    }
    for (uint32_t i = rank_set_next(group, 0); i != RANK_SET_END; i = rank_set_next(group, i + 1)) {
        if (i >= job->world_size) {
            fail_rank(&end, &job->roster, rank->rank, SEQSYNC_ERR_INVALID,
                      "begins a collective with rank %u, which the job does not have", i);
            engine_job_fail(engine, job, &end);
            return false;
        }
        const int32_t member = engine_job_local(job, i);
        if (member >= 0 && job->locals[member].left) {
            fail_worker_left(&end, &job->roster, i, "before a collective that others wait for");
            engine_job_fail(engine, job, &end);
            return false;
        }
    }
    return true;
}

/* The oldest over @group that waits for @rank, or a new one. */
static struct collective *collective_join(struct engine *engine, struct engine_job *job,
                                          uint32_t rank, const struct event *event)
{
    struct collectives *open = &job->collectives_open;

    for (uint32_t i = 0; i < open->count; i++) {
        struct collective *item = &open->items[i];
        if (item->state == COLLECTIVE_FILLING && !rank_set_has(&item->arrived, rank) &&
            item->tag == event->collect.tag &&
            memcmp(&item->group, event->collect.group, sizeof(item->group)) == 0) {
            return item;
        }
    }
    /* Each that is open keeps a slot of some rank busy. */
    assert(open->count < COLLECTIVES_OF_RANK * job->local_count);
    if ((uint32_t)++open->last == 0) {
        open->last++; /* nodes tell each other 32 bits of it, and 0 is none */
    }
    struct collective *item = &open->items[open->count++];
    *item = (struct collective){.id = open->last,
                                .tag = event->collect.tag,
                                .group = *event->collect.group,
                                .begun_ns = engine->now_ns,
                                .since_ns = engine->now_ns};
    for (uint32_t i = 0; i < job->local_count; i++) {
        item->member_count += rank_set_has(&item->group, job->locals[i].rank);
    }
    item->spans = item->member_count < rank_set_count(&item->group);
    item->told = item->spans;
    return item;
}

/* Whether all members called the same. If not, the job fails, or will when the conductor has heard
 * of all members: it sees who is odd. */
static bool collective_agrees(struct engine *engine, struct engine_job *job,
                              const struct collective *item)
{
    uint64_t digests[SEQSYNC_RANKS_MAX], counts[SEQSYNC_RANKS_MAX];
    struct rank_set odd, others;
    struct gather gather;
    struct job_end end;

    gather_init(&gather, GATHER_REDUCE, &item->arrived, digests);
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (rank_set_has(&item->group, job->locals[i].rank)) {
            (void)gather_add(&gather, 1, job->locals[i].rank, item->digests[i], false);
            counts[job->locals[i].rank] = item->counts[i];
        }
    }
    if (!gather_differs(&gather, false, &odd, &others)) {
        return true;
    }
    if (item->spans) {
        return false;
    }
    fail_collective_differs(&end, &job->roster, &odd, &others, &item->group);
    fail_add_counts(&end, &item->group, counts);
    engine_job_fail(engine, job, &end);
    return false;
}

/* All of this node have come: io moves and sums, or makes ready for it. */
static void collective_start(struct engine *engine, struct engine_job *job, struct collective *item)
{
    uint32_t n = 0;

    item->state = item->spans ? COLLECTIVE_AGREEING : COLLECTIVE_RUNNING;
    item->since_ns = engine->now_ns;
    if (!collective_agrees(engine, job, item)) {
        return;
    }
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (rank_set_has(&item->group, job->locals[i].rank)) {
            item->places[n++] =
                (struct collect_place){.rank = job->locals[i].rank, .slot = item->slots[i]};
        }
    }
    struct action *action = outbox_action(&engine->out, ACTION_COLLECT);
    action->collect.job = job->id;
    action->collect.id = item->id;
    action->collect.places = item->places;
    action->collect.count = n;
    action->collect.group = &item->group;
}

/* Tells the conductor, which may be this node, that a rank has come. */
static void collective_tell(struct engine *engine, struct engine_job *job,
                            const struct collective *item, uint32_t local, uint64_t balance)
{
    const struct message_collect collect = {.rank = job->locals[local].rank,
                                            .id = (uint32_t)item->id,
                                            .digest = item->digests[local],
                                            .balance = balance,
                                            .tag = item->tag,
                                            .count = item->counts[local],
                                            .blocking = (item->blocked >> local & 1) != 0,
                                            .group = item->group};

    if (engine_conducts(engine)) {
        meeting_begin(engine, job, engine->config.node, &collect);
        return;
    }
    struct message *message = outbox_message(&engine->out, MESSAGE_COLLECT);
    message->job = job->id;
    message->generation = job->generation;
    message->collect = collect;
    outbox_send(&engine->out, engine->conductor, message);
}

bool collective_is_crossed(struct engine *engine, struct engine_job *job)
{
    struct job_end end;

    for (uint32_t i = 0; i < job->collectives_open.count; i++) {
        const struct collective *item = &job->collectives_open.items[i];
        for (uint32_t k = 0; item->blocked != 0 && k < job->local_count; k++) {
            const struct local_rank *other = &job->locals[k];
            if (other->waiting == GATHER_REDUCE && rank_set_has(&item->group, other->rank) &&
                !rank_set_has(&item->arrived, other->rank)) {
                const int blocked = __builtin_ctzll(item->blocked);
                fail_collective_crossed(&end, &job->roster, job->locals[blocked].rank,
                                        item->counts[blocked], other->rank, other->reduce_count);
                engine_job_fail(engine, job, &end);
                return true;
            }
        }
    }
    return false;
}

void collective_begin(struct engine *engine, struct engine_job *job, uint32_t local,
                      const struct event *event)
{
    struct local_rank *rank = &job->locals[local];

    if (!begin_is_legal(engine, job, local, event)) {
        return;
    }
    struct collective *item = collective_join(engine, job, rank->rank, event);
    job->collectives_open.busy[local][event->collect.slot] = true;
    rank->last = (struct activity){.kind = ACTIVITY_GROUP_COLLECTIVE, .sequence = item->id};
    rank_set_add(&item->arrived, rank->rank);
    item->arrived_count++;
    item->slots[local] = event->collect.slot;
    item->numbers[local] = event->collect.number;
    item->digests[local] = event->collect.digest;
    item->counts[local] = event->collect.count;
    item->blocked |= (uint64_t)event->collect.blocking << local;
    if (event->collect.blocking && job->collecting && collective_is_crossed(engine, job)) {
        return;
    }
    if (item->arrived_count == item->member_count) {
        collective_start(engine, job, item);
    }
    if (item->told) {
        collective_tell(engine, job, item, local, event->collect.balance);
    }
}

void collective_go(struct engine *engine, struct engine_job *job,
                   const struct message_collect_go *go)
{
    struct collectives *open = &job->collectives_open;
    struct collective *item = NULL;

    for (uint32_t i = 0; i < open->count && item == NULL; i++) {
        const bool waits = open->items[i].state == COLLECTIVE_AGREEING &&
                           (uint32_t)open->items[i].id == go->ids[engine->config.node];
        item = waits ? &open->items[i] : NULL;
    }
    if (item == NULL) {
        engine_drop(engine, "the start of a collective that nobody has begun");
        return;
    }
    item->state = COLLECTIVE_RUNNING;
    item->since_ns = engine->now_ns;
    memcpy(item->ids, go->ids, sizeof(item->ids));
    struct action *action = outbox_action(&engine->out, ACTION_COLLECT_GO);
    action->collect_go.job = job->id;
    action->collect_go.id = item->id;
    action->collect_go.ids = item->ids;
    action->collect_go.unbalanced = go->unbalanced;
}

/* ---- the end of one ---- */

static void collective_raise(struct engine *engine, struct engine_job *job, uint32_t local,
                             const struct collective *item)
{
    struct action *action = outbox_action(&engine->out, ACTION_RAISE);

    action->raise.job = job->id;
    action->raise.word = WORD_COLLECTIVE_READY;
    action->raise.id = item->slots[local];
    action->raise.index = job->locals[local].rank;
    action->raise.stamp = item->numbers[local];
    job->collectives_open.busy[local][item->slots[local]] = false;
}

/* Others have held up these ranks until now: who waits for them has patience from now on. */
static void wait_anew(const struct engine *engine, struct engine_job *job,
                      const struct rank_set *released)
{
    for (uint32_t i = 0; i < job->collectives_open.count; i++) {
        struct collective *item = &job->collectives_open.items[i];
        struct rank_set missing;
        rank_set_minus(&missing, &item->group, &item->arrived);
        for (uint32_t k = 0; k < job->local_count && item->state == COLLECTIVE_FILLING; k++) {
            const uint32_t rank = job->locals[k].rank;
            if (rank_set_has(&missing, rank) && rank_set_has(released, rank)) {
                item->since_ns = engine->now_ns;
            }
        }
    }
}

void collective_done(struct engine *engine, struct engine_job *job, const struct event *event)
{
    struct collectives *open = &job->collectives_open;
    struct collective *item = NULL;
    struct job_end end;

    for (uint32_t i = 0; i < open->count && item == NULL; i++) {
        /* io may see that members do not fit before the conductor has heard of all. */
        const bool runs =
            open->items[i].state == COLLECTIVE_RUNNING ||
            (open->items[i].state == COLLECTIVE_AGREEING && event->collected.from >= 0);
        item = runs && open->items[i].id == event->collected.id ? &open->items[i] : NULL;
    }
    if (item == NULL) {
        engine_drop(engine, "the end of a collective that nobody asked for");
        return;
    }
    if (event->collected.from >= 0) {
        fail_collective_counts(&end, &job->roster, (uint32_t)event->collected.from,
                               (uint32_t)event->collected.to, event->collected.given,
                               event->collected.taken);
        engine_job_fail(engine, job, &end);
        return;
    }
    if (event->collected.overflow) {
        fail_collective_overflow(&end, &item->group);
        engine_job_fail(engine, job, &end);
        return;
    }
    if (step_is_planned(&job->step)) { /* what is between steps is no part of them */
        busy_add(&job->step.collectives.busy, item->since_ns, engine->now_ns);
        job->step.collectives.bytes += event->collected.bytes;
    }
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (rank_set_has(&item->group, job->locals[i].rank)) {
            collective_raise(engine, job, i, item);
        }
    }
    const struct rank_set released = item->group;
    collective_remove(open, item);
    wait_anew(engine, job, &released);
}

bool collective_needs(const struct engine_job *job, uint32_t rank)
{
    for (uint32_t i = 0; i < job->collectives_open.count; i++) {
        if (rank_set_has(&job->collectives_open.items[i].group, rank)) {
            return true;
        }
    }
    return false;
}

bool collective_is_waited(const struct engine_job *job, uint32_t rank)
{
    for (uint32_t i = 0; i < job->collectives_open.count; i++) {
        const struct collective *item = &job->collectives_open.items[i];
        if ((item->state != COLLECTIVE_RUNNING || item->spans) &&
            rank_set_has(&item->arrived, rank)) {
            return true;
        }
    }
    return false;
}

const struct collective *collective_across(const struct engine_job *job,
                                           enum collective_state state)
{
    for (uint32_t i = 0; i < job->collectives_open.count; i++) {
        const struct collective *item = &job->collectives_open.items[i];
        if (item->spans && item->state == state) {
            return item;
        }
    }
    return NULL;
}

/* ---- time ---- */

/* Members on this node that have not come: those that nobody holds up, or else all. Whether there
 * are any of the former. */
static bool item_missing(const struct engine_job *job, const struct collective *item,
                         struct rank_set *ret)
{
    struct rank_set held;

    rank_set_clear(ret);
    rank_set_clear(&held);
    for (uint32_t i = 0; i < job->local_count; i++) {
        const uint32_t rank = job->locals[i].rank;
        if (rank_set_has(&item->group, rank) && !rank_set_has(&item->arrived, rank)) {
            rank_set_add(engine_job_is_held_up(job, i) ? &held : ret, rank);
        }
    }
    if (rank_set_next(ret, 0) != RANK_SET_END) {
        return true;
    }
    *ret = held;
    return false;
}

/* Whether the step that is open began before it moved, and so may last no longer. */
static bool item_is_of_step(const struct engine_job *job, const struct collective *item)
{
    return job->step.state == STEP_OPEN && job->step.entered_ns < item->since_ns;
}

/* When io is asked what one waits for that moves: again half a grace later, if it left that to
 * others. One that has only just begun at the end of a long step waits for nobody yet. */
static uint64_t moving_deadline_ns(const struct engine_job *job, const struct collective *item)
{
    const uint64_t timeout = job->step_timeout_ns, grace = engine_grace_ns(job);
    const uint64_t later_ns = item->asked > 0 ? grace / 2 : 0;
    uint64_t deadline_ns = engine_after(item->since_ns, timeout);

    if (!item->spans) {
        return UINT64_MAX; /* the lanes' work, which a watchdog guards */
    }
    if (item->asked == 2) {
        return UINT64_MAX; /* io's answer ends the job */
    }
    if (item_is_of_step(job, item)) {
        const uint64_t step_ns = engine_after(job->step.entered_ns, timeout);
        const uint64_t young_ns = engine_after(item->since_ns, grace / 4);
        deadline_ns = step_ns > young_ns ? step_ns : young_ns;
    }
    return engine_after(deadline_ns, later_ns);
}

static uint64_t item_deadline_ns(const struct engine *engine, const struct engine_job *job,
                                 const struct collective *item)
{
    const uint64_t timeout = job->step_timeout_ns;
    const uint64_t longest = 2 * (timeout + engine_grace_ns(job));
    const uint64_t deadline_ns = engine_after(item->since_ns, timeout);
    struct rank_set missing;

    if (item->state == COLLECTIVE_RUNNING) {
        return moving_deadline_ns(job, item);
    }
    if (item->state == COLLECTIVE_AGREEING) {
        return engine_after(item->since_ns, longest); /* the conductor speaks before */
    }
    /* Who is held up again and again is late in the end. */
    const uint64_t last_ns = engine_after(item->begun_ns, longest);
    /* Who is held up is looked at only when it matters. */
    if (engine->now_ns < deadline_ns || item_missing(job, item, &missing)) {
        return engine_earlier(deadline_ns, last_ns);
    }
    return last_ns; /* the conductor speaks before, or the step, if they can */
}

/* The one whose deadline is next: NULL = none. */
static struct collective *collective_next(const struct engine *engine, const struct engine_job *job)
{
    const struct collectives *open = &job->collectives_open;
    uint64_t deadline_ns = UINT64_MAX;
    struct collective *next = NULL;

    for (uint32_t i = 0; i < open->count; i++) {
        const uint64_t of_item_ns = item_deadline_ns(engine, job, &open->items[i]);
        if (of_item_ns < deadline_ns) {
            deadline_ns = of_item_ns;
            next = &open->items[i];
        }
    }
    return next;
}

/* The oldest that the conductor has not heard of, and should if it waits for a grace; NULL = none.
 */
static struct collective *collective_untold(const struct engine_job *job)
{
    const struct collectives *open = &job->collectives_open;

    for (uint32_t i = 0; i < open->count && job->node_count > 1; i++) {
        if (open->items[i].state == COLLECTIVE_FILLING && !open->items[i].told) {
            return &open->items[i];
        }
    }
    return NULL;
}

static uint64_t untold_deadline_ns(const struct engine_job *job)
{
    const struct collective *item = collective_untold(job);

    return item == NULL ? UINT64_MAX : engine_after(item->begun_ns, engine_grace_ns(job));
}

/* Of one a tick: there may be a thousand of them, and the next tick comes at once. */
static void untold_tick(struct engine *engine, struct engine_job *job)
{
    if (engine->now_ns >= untold_deadline_ns(job)) {
        struct collective *item = collective_untold(job);
        item->told = true;
        for (uint32_t i = 0; i < job->local_count; i++) {
            if (rank_set_has(&item->arrived, job->locals[i].rank)) {
                collective_tell(engine, job, item, i, /* balance= */ 0);
            }
        }
    }
}

uint64_t collective_deadline_ns(const struct engine *engine, const struct engine_job *job)
{
    const struct collective *item = collective_next(engine, job);
    const uint64_t deadline_ns = item == NULL ? UINT64_MAX : item_deadline_ns(engine, job, item);

    return engine_earlier(deadline_ns, untold_deadline_ns(job));
}

uint64_t collective_explain(const struct engine *engine, const struct engine_job *job,
                            struct text *text)
{
    const struct collective *item = collective_next(engine, job);
    char last[MESSAGE_TEXT_MAX / 2];
    struct rank_set missing;

    if (item == NULL || item->state == COLLECTIVE_RUNNING) {
        return 0;
    }
    if (item->state == COLLECTIVE_AGREEING) {
        conduct_explain_group(job, &item->group, text);
        text_add(text, " in a collective");
        return engine->now_ns - item->since_ns;
    }
    (void)item_missing(job, item, &missing);
    engine_job_last(job, &missing, last, sizeof(last));
    text_ranks_at(text, &missing, &job->roster);
    text_add(text, " in a collective; last: %s", last);
    return engine->now_ns - item->since_ns;
}

void collective_tick(struct engine *engine, struct engine_job *job)
{
    struct collective *item = collective_next(engine, job);
    char last[MESSAGE_TEXT_MAX / 2];
    struct rank_set missing;
    struct job_end end;

    untold_tick(engine, job);
    if (item == NULL || engine->now_ns < item_deadline_ns(engine, job, item)) {
        return;
    }
    if (item->state == COLLECTIVE_RUNNING) {
        struct action *action = outbox_action(&engine->out, ACTION_COLLECT_LATE);
        action->collect.job = job->id;
        action->collect.id = item->id;
        action->collect.timeout_ns = job->step_timeout_ns;
        action->collect.again = item->asked > 0;
        action->collect.of_step = item_is_of_step(job, item);
        item->asked++;
        return;
    }
    if (item->state == COLLECTIVE_AGREEING) {
        fail_no_answer(&end, engine->config.node_names, engine->conductor,
                       engine->now_ns - item->since_ns, FAIL_RAISE_STEP);
        engine_job_fail(engine, job, &end);
        return;
    }
    (void)item_missing(job, item, &missing);
    engine_job_last(job, &missing, last, sizeof(last));
    fail_collective_missing(&end, &job->roster, &missing, &item->group, job->step_timeout_ns, last);
    engine_job_fail(engine, job, &end);
}
