#include "daemon/core/engine/meeting.h"

#include "daemon/base/err.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/state/gather.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdlib.h>

int meetings_init(struct meetings *meetings, uint32_t world_size)
{
    const size_t count = (size_t)world_size * COLLECTIVES_OF_RANK;

    /* Of a large job hardly a page of these is ever touched. */
    meetings->items = calloc(count, sizeof(*meetings->items));
    meetings->words = calloc(count, sizeof(*meetings->words));
    return meetings->items != NULL && meetings->words != NULL ? 0 : err_origin(-ENOMEM);
}

void meetings_deinit(struct meetings *meetings)
{
    free(meetings->items);
    free(meetings->words);
    *meetings = (struct meetings){.items = NULL};
}

/* The word of @rank about meeting @number, or a free one for 0; NULL = there is none. */
static struct meeting_word *find_word(const struct meetings *meetings, uint32_t rank,
                                      uint64_t number)
{
    struct meeting_word *words = meetings->words + (size_t)rank * COLLECTIVES_OF_RANK;

    for (uint32_t i = 0; i < COLLECTIVES_OF_RANK; i++) {
        if (words[i].number == number) {
            return &words[i];
        }
    }
    return NULL;
}

static void meeting_remove(struct meetings *meetings, struct meeting *meeting)
{
    const size_t place = (size_t)(meeting - meetings->items);

    for (uint32_t rank = rank_set_next(&meeting->arrived, 0); rank != RANK_SET_END;
         rank = rank_set_next(&meeting->arrived, rank + 1)) {
        find_word(meetings, rank, meeting->number)->number = 0;
    }
    meetings->count--;
    memmove(meeting, meeting + 1, (meetings->count - place) * sizeof(*meeting));
}

static bool group_spans(const struct engine_job *job, const struct rank_set *group)
{
    const uint32_t first = rank_set_next(group, 0);
    uint32_t rank = first;

    while (rank != RANK_SET_END && job->rank_nodes[rank] == job->rank_nodes[first]) {
        rank = rank_set_next(group, rank + 1);
    }
    return rank != RANK_SET_END;
}

/* The oldest over @group that waits for @rank, or a new one. */
static struct meeting *meeting_join(const struct engine *engine, const struct engine_job *job,
                                    uint32_t rank, const struct rank_set *group, uint64_t tag)
{
    struct meetings *meetings = &job->conduct->meetings;

    for (uint32_t i = 0; i < meetings->count; i++) {
        struct meeting *item = &meetings->items[i];
        if (!rank_set_has(&item->arrived, rank) && item->tag == tag &&
            memcmp(&item->group, group, sizeof(*group)) == 0) {
            return item;
        }
    }
    /* Each has a word of some rank, and the words are as many. */
    struct meeting *item = &meetings->items[meetings->count++];
    *item = (struct meeting){
        .number = ++meetings->last,
        .spans = group_spans(job, group),
        .tag = tag,
        .group = *group,
        .missing_count = rank_set_count(group),
        .blocked = RANK_SET_END,
        .deadline_ns = engine_after(engine->now_ns, job->step_timeout_ns + engine_grace_ns(job))};
    return item;
}

/* Whether all members called the same; fails the job if not. */
static bool meeting_agrees(struct engine *engine, struct engine_job *job,
                           const struct meeting *meeting)
{
    uint64_t digests[SEQSYNC_RANKS_MAX], counts[SEQSYNC_RANKS_MAX];
    struct rank_set odd, others;
    struct gather gather;
    struct job_end end;

    gather_init(&gather, GATHER_REDUCE, &meeting->group, digests);
    for (uint32_t rank = rank_set_next(&meeting->group, 0); rank != RANK_SET_END;
         rank = rank_set_next(&meeting->group, rank + 1)) {
        const struct meeting_word *word = find_word(&job->conduct->meetings, rank, meeting->number);
        (void)gather_add(&gather, 1, rank, word->digest, false);
        counts[rank] = word->count;
    }
    if (!gather_differs(&gather, /* ignore_zero= */ false, &odd, &others)) {
        return true;
    }
    fail_collective_differs(&end, &job->roster, &odd, &others, &meeting->group);
    fail_add_counts(&end, &meeting->group, counts);
    engine_job_fail(engine, job, &end);
    return false;
}

/* All have come: every node that has members may move. */
static void meeting_end(struct engine *engine, struct engine_job *job, struct meeting *meeting)
{
    if (!meeting->spans) {
        meeting_remove(&job->conduct->meetings, meeting); /* its node goes on by itself */
        return;
    }
    if (!meeting_agrees(engine, job, meeting)) {
        return;
    }
    struct message *message = outbox_message(&engine->out, MESSAGE_COLLECT_GO);
    message->job = job->id;
    message->generation = job->generation;
    memcpy(message->collect_go.ids, meeting->ids, sizeof(meeting->ids));
    message->collect_go.unbalanced = meeting->balance != 0;
    meeting_remove(&job->conduct->meetings, meeting);
    for (uint32_t node = 0; node < engine->config.node_count; node++) {
        if (node != engine->config.node && message->collect_go.ids[node] != 0) {
            outbox_send(&engine->out, node, message);
        }
    }
    if (message->collect_go.ids[engine->config.node] != 0) {
        collective_go(engine, job, &message->collect_go);
    }
}

/* NULL, or what is wrong with what a node says. */
static const char *begin_check(const struct engine_job *job, uint32_t node,
                               const struct message_collect *collect)
{
    const uint32_t last = job->world_size - 1;

    if (collect->rank > last || job->rank_nodes[collect->rank] != node || collect->id == 0) {
        return "for a rank that is not its own";
    }
    if (!rank_set_has(&collect->group, collect->rank) ||
        rank_set_next(&collect->group, job->world_size) != RANK_SET_END) {
        return "over a group that cannot be";
    }
    if (find_word(&job->conduct->meetings, collect->rank, 0) == NULL) {
        return "beyond all that a rank can begin";
    }
    return NULL;
}

void meeting_begin(struct engine *engine, struct engine_job *job, uint32_t node,
                   const struct message_collect *collect)
{
    struct conduct *conduct = job->conduct;
    struct job_end end;

    if (conduct == NULL || conduct->ending || !engine_job_is_live(job)) {
        engine_drop(engine, "a collective of a job that is ending");
        return;
    }
    const char *why = begin_check(job, node, collect);
    if (why != NULL) {
        fail_node(&end, &job->roster, node, SEQSYNC_ERR_PROTOCOL, "began a collective %s", why);
        engine_job_fail(engine, job, &end);
        return;
    }
    struct meeting *meeting =
        meeting_join(engine, job, collect->rank, &collect->group, collect->tag);
    if (meeting->ids[node] != 0 && meeting->ids[node] != collect->id) {
        fail_node(&end, &job->roster, node, SEQSYNC_ERR_PROTOCOL,
                  "began collectives of rank %u out of order", collect->rank);
        engine_job_fail(engine, job, &end);
        return;
    }
    *find_word(&conduct->meetings, collect->rank, 0) = (struct meeting_word){
        .number = meeting->number, .digest = collect->digest, .count = collect->count};
    meeting->blocked = collect->blocking ? collect->rank : meeting->blocked;
    rank_set_add(&meeting->arrived, collect->rank);
    meeting->ids[node] = collect->id;
    meeting->balance += collect->balance;
    meeting->missing_count--;
    for (uint32_t rank = rank_set_next(&conduct->left, 0); rank != RANK_SET_END;
         rank = rank_set_next(&conduct->left, rank + 1)) {
        if (meeting_misses(engine, job, rank)) {
            return;
        }
    }
    if (meeting->missing_count == 0) {
        meeting_end(engine, job, meeting);
    } else if (collect->blocking) {
        (void)meetings_are_crossed(engine, job);
    }
}

bool meetings_are_crossed(struct engine *engine, struct engine_job *job)
{
    const struct conduct *conduct = job->conduct;
    const struct gather *reduce = &conduct->gathers[GATHER_REDUCE];
    struct rank_set missing, elsewhere;
    struct job_end end;

    for (uint32_t i = 0; reduce->arrived_count > 0 && i < conduct->meetings.count; i++) {
        const struct meeting *item = &conduct->meetings.items[i];
        rank_set_minus(&missing, &item->group, &item->arrived);
        rank_set_minus(&elsewhere, &missing, &reduce->arrived);
        rank_set_minus(&missing, &missing, &elsewhere);
        const uint32_t reducing = rank_set_next(&missing, 0);
        if (item->blocked != RANK_SET_END && reducing != RANK_SET_END) {
            fail_collective_crossed(
                &end, &job->roster, item->blocked,
                find_word(&conduct->meetings, item->blocked, item->number)->count, reducing,
                conduct->counts[reducing]);
            engine_job_fail(engine, job, &end);
            return true;
        }
    }
    return false;
}

bool meeting_misses(struct engine *engine, struct engine_job *job, uint32_t rank)
{
    const struct meetings *meetings = &job->conduct->meetings;
    struct job_end end;

    for (uint32_t i = 0; i < meetings->count; i++) {
        if (rank_set_has(&meetings->items[i].group, rank)) {
            fail_worker_left(&end, &job->roster, rank, "before a collective that others wait for");
            engine_job_fail(engine, job, &end);
            return true;
        }
    }
    return false;
}

void meetings_excuse(const struct meetings *meetings, struct rank_set *missing)
{
    struct rank_set left = *missing;

    for (uint32_t i = 0; i < meetings->count; i++) {
        rank_set_minus(&left, &left, &meetings->items[i].arrived);
    }
    if (rank_set_next(&left, 0) != RANK_SET_END) {
        *missing = left;
    }
}

bool meetings_missing(const struct meetings *meetings, const struct rank_set *group,
                      struct rank_set *ret)
{
    for (uint32_t i = 0; i < meetings->count; i++) {
        const struct meeting *item = &meetings->items[i];
        if (memcmp(&item->group, group, sizeof(*group)) == 0) {
            rank_set_minus(ret, group, &item->arrived);
            return rank_set_next(ret, 0) != RANK_SET_END;
        }
    }
    return false;
}

uint64_t meetings_deadline_ns(const struct meetings *meetings)
{
    for (uint32_t i = 0; i < meetings->count; i++) {
        if (meetings->items[i].spans) {
            return meetings->items[i].deadline_ns;
        }
    }
    return UINT64_MAX;
}

/* The oldest that lacks ranks who wait in no other, and these: who waits for somebody is not why.
 * NULL = none. @all: also groups within a node. */
static const struct meeting *find_culprits(const struct meetings *meetings, bool all,
                                           struct rank_set *ret)
{
    struct rank_set waiting;

    rank_set_clear(&waiting);
    for (uint32_t i = 0; i < meetings->count; i++) {
        if (all || meetings->items[i].spans) {
            rank_set_join(&waiting, &meetings->items[i].arrived);
        }
    }
    for (uint32_t i = 0; i < meetings->count; i++) {
        rank_set_minus(ret, &meetings->items[i].group, &waiting);
        if ((all || meetings->items[i].spans) && rank_set_next(ret, 0) != RANK_SET_END) {
            return &meetings->items[i];
        }
    }
    return NULL;
}

/* Who has begun one within its node may compute meanwhile: that it waits is believed only if it
 * tells who is late. If nothing does, the oldest between nodes, and all that it lacks. */
static const struct meeting *find_late(const struct meetings *meetings, struct rank_set *ret)
{
    const struct meeting *late = find_culprits(meetings, /* all= */ true, ret);

    late = late != NULL ? late : find_culprits(meetings, /* all= */ false, ret);
    for (uint32_t i = 0; late == NULL; i++) {
        late = meetings->items[i].spans ? &meetings->items[i] : NULL;
        rank_set_minus(ret, &meetings->items[i].group, &meetings->items[i].arrived);
    }
    return late;
}

void meetings_tick(struct engine *engine, struct engine_job *job)
{
    const struct meetings *meetings = &job->conduct->meetings;
    char last[MESSAGE_TEXT_MAX / 2];
    struct rank_set missing;
    struct job_end end;

    if (engine->now_ns < meetings_deadline_ns(meetings)) {
        return;
    }
    const struct meeting *late = find_late(meetings, &missing);
    engine_job_last(job, &missing, last, sizeof(last));
    fail_collective_missing(&end, &job->roster, &missing, &late->group, job->step_timeout_ns, last);
    engine_job_fail(engine, job, &end);
}
