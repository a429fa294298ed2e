/*
 * Collectives over groups: straight between the shared buffers of this node's workers, on the
 * lanes. Each is a list of moves, from one member's view to another's, and of sums, of all members'
 * ranges in rank order; the list is cut into units of about equal length, which lanes take side by
 * side. Bits do not depend on the cut. What goes between nodes is collect_wire.c's.
 */
#include "daemon/base/err.h"
#include "daemon/core/engine/collective.h"
#include "daemon/job/collective/collect_work.h"
#include "daemon/job/collective/collective.h"
#include "daemon/math/reduce.h"
#include "daemon/net/data/bulk_message.h"
#include "proto/collect.h"
#include "proto/view.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

#define UNIT_BYTES ((uint64_t)1 << 20) /* of results: some 100 us, beside 10 us for a hand-over */
#define UNITS_MAX 256u
#define STEP_ELEMENTS ((uint64_t)1 << 18) /* after so many a lane says that it gets on */

_Static_assert(COLLECTIVES_OF_RANK == WIRE_COLLECT_SLOTS, "slots are the engine's, too");

/* Elements [first, first + count) of all items, laid end to end. */
struct collect_unit {
    struct lane_job lane;
    struct collect_work *work;
    uint64_t first;
    uint64_t count;
};

/* ---- parts ---- */

struct collect_part *collect_part_free(struct collect_part *part)
{
    if (part != NULL) {
        buffer_unref(part->from);
        buffer_unref(part->to);
        buffer_unref(part->residual);
        free(part);
    }
    return NULL;
}

bool job_collect_keep(struct job *job, uint32_t local, uint32_t slot, struct collect_part *part)
{
    assert(local < job->local_count && slot < WIRE_COLLECT_SLOTS);
    if (job->collects[local][slot] != NULL) {
        return false;
    }
    job->collects[local][slot] = part;
    return true;
}

void job_collect_forget(struct job *job)
{
    for (uint32_t local = 0; local < job->local_count; local++) {
        for (uint32_t slot = 0; slot < WIRE_COLLECT_SLOTS; slot++) {
            job->collects[local][slot] = collect_part_free(job->collects[local][slot]);
        }
    }
    while (job->collecting != NULL) {
        struct collect_work *work = job->collecting;
        job->collecting = work->next;
        work->over = true;
        collect_unref(work);
    }
}

const struct seqsync_view *collect_gives(const struct collect_part *part, uint32_t place)
{
    return part->from_count == 0 ? NULL : &part->views[part->from_count > 1 ? place : 0];
}

const struct seqsync_view *collect_takes(const struct collect_part *part, uint32_t place)
{
    return part->to_count == 0 ? NULL
                               : &part->views[part->from_count + (part->to_count > 1 ? place : 0)];
}

enum seqsync_op collect_op(const struct collect_part *part)
{
    return part->op == SEQSYNC_AVG ? SEQSYNC_SUM : (enum seqsync_op)part->op;
}

uint64_t collect_elements(const struct seqsync_view *view)
{
    uint64_t count = 0, end;

    return view != NULL && view_measure(view, &count, &end) ? count : 0;
}

/* ---- units, on a lane ---- */

static void run_move(const struct collect_work *work, const struct collect_item *item,
                     uint64_t first, uint64_t count)
{
    const struct collect_part *from = work->parts[item->from], *to = work->parts[item->to];

    view_copy(to->to->segment.data, collect_takes(to, work->places[item->from]),
              from->from->segment.data, collect_gives(from, work->places[item->to]),
              work->element_bytes, first, count);
}

uint8_t *collect_range_at(const struct collect_work *work, const struct buffer *buffer,
                          const struct seqsync_view *view, uint64_t at)
{
    return buffer->segment.data + ((uint64_t)view->offset + at) * work->element_bytes;
}

/* One result goes to its member, or, in an all-reduce, to all of them: block by block, since it may
 * lie where a source does. */
static void run_sum(struct collect_work *work, const struct collect_item *item, uint64_t first,
                    uint64_t count)
{
    _Alignas(64) uint8_t block[COLLECT_BLOCK_BYTES];
    const void *sources[SEQSYNC_LOCAL_RANKS_MAX];
    const struct collect_part *own = work->parts[item->to];
    const bool to_all = own->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE;
    const bool integers = collect_is_integer(own->dtype);
    const uint64_t step = to_all ? COLLECT_BLOCK_BYTES / work->element_bytes : count;
    struct reduce reduce_it = {.dtype = (enum seqsync_dtype)own->dtype,
                               .op = collect_op(own),
                               .src = sources,
                               .source_count = work->member_count,
                               .store = REDUCE_STORE_CACHED,
                               .divisor = work->divisor};
    bool unusual = false;
    int32_t culprit;

    for (uint64_t at = first; at < first + count; at += reduce_it.n) {
        reduce_it.n = first + count - at < step ? first + count - at : step;
        for (uint32_t m = 0; m < work->member_count; m++) {
            sources[m] =
                collect_range_at(work, work->parts[m]->from,
                                 collect_gives(work->parts[m], work->places[item->to]), at);
        }
        if (!to_all) {
            reduce_it.dst = collect_range_at(work, own->to, collect_takes(own, 0), at);
            reduce_it.store =
                reduce_streams(work->elements * work->element_bytes, work->member_count)
                    ? REDUCE_STORE_STREAM
                    : REDUCE_STORE_CACHED;
            unusual |= reduce(&reduce_it, &culprit);
            continue;
        }
        reduce_it.dst = block;
        unusual |= reduce(&reduce_it, &culprit);
        for (uint32_t m = 0; m < work->member_count; m++) {
            memcpy(collect_range_at(work, work->parts[m]->to, collect_takes(work->parts[m], 0), at),
                   block, reduce_it.n * work->element_bytes);
        }
    }
    if (integers && unusual) {
        atomic_store_explicit(&work->overflow, true, memory_order_relaxed);
    }
}

static void unit_run(struct lane_job *lane)
{
    struct collect_unit *unit = (struct collect_unit *)(void *)lane;
    struct collect_work *work = unit->work;
    uint64_t skip = unit->first, left = unit->count;

    for (uint32_t i = 0; i < work->item_count && left > 0;) {
        const struct collect_item *item = &work->items[i];
        if (skip >= item->count) {
            skip -= item->count;
            i++;
            continue;
        }
        uint64_t count = item->count - skip < left ? item->count - skip : left;
        count = count < STEP_ELEMENTS ? count : STEP_ELEMENTS;
        if (item->from == COLLECT_ALL) {
            run_sum(work, item, skip, count);
        } else {
            run_move(work, item, skip, count);
        }
        lanes_progress();
        left -= count;
        skip += count;
    }
}

/* ---- life ---- */

void collect_ref(struct collect_work *work)
{
    work->refs++;
}

/* Buffers are let go of before anybody is told: whoever is woken may give them back. */
static void free_parts(struct collect_work *work)
{
    for (uint32_t m = 0; m < work->member_count; m++) {
        work->parts[m] = collect_part_free(work->parts[m]);
    }
}

void collect_unref(struct collect_work *work)
{
    struct job *job = work->job;

    assert(work->refs > 0);
    if (--work->refs > 0) {
        return;
    }
    free_parts(work);
    collect_wire_free(work);
    free(work->items);
    free(work->units);
    free(work);
    job_unref(job);
}

/* Nothing more is begun for it, or told of it; whoever still works at it has a reference. */
static void work_over(struct collect_work *work)
{
    struct collect_work **link = &work->job->collecting;

    assert(!work->over);
    work->over = true;
    while (*link != work) {
        link = &(*link)->next;
    }
    *link = work->next;
    if (work->wire != NULL) {
        collect_wire_forget(work);
    }
}

void collect_end(struct collect_work *work, const struct collect_outcome *outcome)
{
    struct job *job = work->job;

    work_over(work);
    job->host->ops.on_collected(job->host->ctx, job, outcome);
    collect_unref(work);
}

void collect_try_end(struct collect_work *work)
{
    if (work->over || work->units_left > 0 ||
        (work->wire != NULL && !collect_wire_is_done(work->wire))) {
        return;
    }
    free_parts(work);
    collect_end(work, &(struct collect_outcome){.id = work->id,
                                                .from = -1,
                                                .overflow = atomic_load(&work->overflow),
                                                .bytes = work->received_bytes});
}

static void unit_done(struct lane_job *lane)
{
    struct collect_work *work = ((struct collect_unit *)(void *)lane)->work;

    assert(work->units_left > 0);
    work->units_left--;
    collect_try_end(work);
    collect_unref(work);
}

/* What all members name alike for the one at @place, but of an all-to-all. */
static uint64_t common_elements(const struct collect_part *part, uint32_t place)
{
    const bool given =
        part->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_REDUCE_SCATTER || part->to_count == 0;

    return collect_elements(given ? collect_gives(part, place) : collect_takes(part, place));
}

/* Whether members agree about the others, who may be on other nodes: what goes there and comes from
 * there is measured by the first one's views. Fills *ret if not. */
static bool work_agrees(const struct collect_work *work, uint32_t place_count,
                        const struct collect_place *places, struct collect_outcome *ret)
{
    if (work->parts[0]->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_TO_ALL) {
        return true;
    }
    for (uint32_t place = 0; place < place_count; place++) {
        const uint64_t first = common_elements(work->parts[0], place);
        for (uint32_t m = 1; m < work->member_count; m++) {
            const uint64_t other = common_elements(work->parts[m], place);
            if (other != first) {
                *ret = (struct collect_outcome){.id = work->id,
                                                .from = (int32_t)places[0].rank,
                                                .to = (int32_t)places[m].rank,
                                                .given = first,
                                                .taken = other};
                return false;
            }
        }
    }
    return true;
}

/* Whether what each member gives is what the other takes; fills *ret if not. */
static bool work_fits(const struct collect_work *work, const struct collect_place *places,
                      struct collect_outcome *ret)
{
    for (uint32_t from = 0; from < work->member_count; from++) {
        for (uint32_t to = 0; to < work->member_count; to++) {
            const struct collect_part *giver = work->parts[from], *taker = work->parts[to];
            const uint64_t given = collect_elements(collect_gives(giver, work->places[to]));
            const uint64_t taken = collect_elements(collect_takes(taker, work->places[from]));
            /* The engine compares digests; memory must be safe even if those collide. */
            const bool same = giver->kind == taker->kind && giver->dtype == taker->dtype &&
                              giver->op == taker->op && giver->root == taker->root;
            const bool moves = giver->from_count > 0 && taker->to_count > 0;
            if (!same || (moves && given != taken)) {
                *ret = (struct collect_outcome){.id = work->id,
                                                .from = (int32_t)places[from].rank,
                                                .to = (int32_t)places[to].rank,
                                                .given = given,
                                                .taken = taken};
                return false;
            }
        }
    }
    return true;
}

static void add_item(struct collect_work *work, uint32_t from, uint32_t to, uint64_t count)
{
    if (count > 0) {
        work->items[work->item_count++] =
            (struct collect_item){.from = from, .to = to, .count = count};
        work->elements += count;
    }
}

/* Lists what is to be done inside the node: sums over several are made as pieces come. -ENOMEM. */
static int work_list(struct collect_work *work)
{
    const uint32_t n = work->member_count;
    const uint32_t kind = work->parts[0]->kind;

    work->items = calloc((size_t)n * n, sizeof(*work->items));
    if (work->items == NULL) {
        return err_origin(-ENOMEM);
    }
    for (uint32_t to = 0; to < n && !(collect_reduces(kind) && work->wire != NULL); to++) {
        if (collect_reduces(kind)) {
            if (to == 0 || kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_REDUCE_SCATTER) {
                add_item(work, COLLECT_ALL, to,
                         collect_elements(collect_takes(work->parts[to], 0)));
            }
            continue;
        }
        for (uint32_t from = 0; from < n; from++) {
            if (work->parts[to]->to_count > 0) {
                add_item(work, from, to,
                         collect_elements(collect_gives(work->parts[from], work->places[to])));
            }
        }
    }
    return 0;
}

/* Cuts it. -ENOMEM. */
static int work_cut(struct collect_work *work)
{
    const uint64_t bytes = work->elements * work->element_bytes;
    const uint64_t wanted = (bytes + UNIT_BYTES - 1) / UNIT_BYTES;
    const uint32_t count = wanted < UNITS_MAX ? (uint32_t)wanted : UNITS_MAX;
    uint64_t at = 0;

    if (count == 0) {
        return 0;
    }
    work->units = calloc(count, sizeof(*work->units));
    if (work->units == NULL) {
        return err_origin(-ENOMEM);
    }
    const uint64_t of_unit = ((work->elements + count - 1) / count + 15) / 16 * 16;
    for (; at < work->elements; at += of_unit) {
        struct collect_unit *unit = &work->units[work->unit_count++];
        const uint64_t left = work->elements - at;
        *unit = (struct collect_unit){.lane = {.run = unit_run, .done = unit_done},
                                      .work = work,
                                      .first = at,
                                      .count = left < of_unit ? left : of_unit};
    }
    work->units_left = work->unit_count;
    return 0;
}

/* Starts what is inside the node. Units that are done are reported only after this turn of the
 * loop. */
static void work_start(struct collect_work *work)
{
    for (uint32_t i = 0; i < work->unit_count; i++) {
        collect_ref(work);
        lanes_submit_sum(work->job->host->lanes, &work->units[i].lane);
    }
    collect_try_end(work);
}

/* The parts that are kept at @places become the work's. */
static void work_take(struct collect_work *work, const struct rank_set *group,
                      const struct collect_place *places)
{
    struct job *job = work->job;
    uint32_t place = 0, m = 0;

    for (uint32_t rank = rank_set_next(group, 0); rank != RANK_SET_END;
         rank = rank_set_next(group, rank + 1), place++) {
        const int32_t local = job_local_index(job, rank);
        if (local < 0) {
            continue;
        }
        assert(m < work->member_count && places[m].rank == rank);
        work->places[m] = place;
        work->parts[m] = job->collects[local][places[m].slot];
        assert(work->parts[m] != NULL);
        job->collects[local][places[m++].slot] = NULL;
    }
    work->element_bytes = seqsync_dtype_bytes(work->parts[0]->dtype);
    work->divisor = work->parts[0]->op == SEQSYNC_AVG ? rank_set_count(group) : 1;
}

int job_collect(struct job *job, uint64_t id, const struct rank_set *group,
                const struct collect_place *places, uint32_t count)
{
    struct collect_work *work = calloc(1, sizeof(*work));
    struct collect_outcome outcome;
    int r = 0;

    assert(!job->ending && count > 0 && count <= job->local_count);
    if (work == NULL) {
        return err_origin(-ENOMEM);
    }
    job_ref(job);
    *work = (struct collect_work){
        .job = job, .next = job->collecting, .id = id, .refs = 1, .member_count = count};
    job->collecting = work;
    atomic_init(&work->overflow, false);
    work_take(work, group, places);
    if (!work_fits(work, places, &outcome) ||
        !work_agrees(work, rank_set_count(group), places, &outcome)) {
        collect_end(work, &outcome);
        return 0;
    }
    if (rank_set_count(group) > count) {
        r = collect_wire_open(work, group);
    }
    r = r == 0 ? work_list(work) : r;
    r = r == 0 ? work_cut(work) : r;
    if (r == 0) {
        work_start(work);
    } else {
        work_over(work);
        collect_unref(work);
    }
    return r;
}

static struct collect_work *find_work(const struct job *job, uint32_t id)
{
    struct collect_work *work = job->collecting;

    while (work != NULL && (uint32_t)work->id != id) {
        work = work->next;
    }
    return work;
}

int job_collect_go(struct job *job, uint64_t id, const uint32_t *ids, bool unbalanced)
{
    struct collect_work *work = find_work(job, (uint32_t)id);

    /* One that was found to be wrong here is over. */
    return work != NULL ? err_trace(collect_wire_go(work, ids, unbalanced)) : 0;
}

int job_collect_arrived(struct job *job, const struct bulk_arrival *arrival)
{
    struct collect_work *work = find_work(job, arrival->key.id);

    if (work == NULL) {
        bulk_message_free(arrival->message);
        return 0;
    }
    return err_trace(collect_wire_arrived(work, arrival));
}

uint32_t job_collect_waits_for(const struct job *job, uint64_t id, bool *ret_passed_on)
{
    const struct collect_work *work = find_work(job, (uint32_t)id);

    *ret_passed_on = false;
    return work != NULL && work->wire != NULL ? collect_wire_waits_for(work, ret_passed_on)
                                              : job->host->node;
}
