/* A job's plan by rank, for seqctl. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/answer.h"
#include "daemon/plan/explain.h"
#include "daemon/plan/model/geometry.h"
#include "daemon/plan/planner.h"

#include <seqsync/status.h>

#define ANSWER_CHUNKS_MAX 65536 /* ranges told of all ranks, which take 1 to 2 MiB */
#define ANSWER_RANK_CHUNKS_MAX 4096
#define ANSWER_CELLS_MAX 1024

/* A node has tiles of its own ranks only. Of others', they are made for the answer, in the loop,
 * which must not be long: not of a large job, whose answer would have no room for them either, nor
 * of many tiles, of which it makes and counts some millions in a second. */
#define ANSWER_WIDE_RANKS_MAX 64
#define ANSWER_WIDE_TILES_MAX (1 << 18)

static void shard_chunks(struct driver *driver, const struct plan_part *part, uint32_t rank_count,
                         Seqsync__Admin__Shard *to)
{
    const uint32_t fair = ANSWER_CHUNKS_MAX / rank_count;
    const uint32_t share = fair < ANSWER_RANK_CHUNKS_MAX ? fair : ANSWER_RANK_CHUNKS_MAX;
    const uint32_t count = part->chunk_count < share ? part->chunk_count : share;
    Seqsync__Admin__Range *ranges = answer_take(driver, count * sizeof(*ranges));

    to->chunk_count = part->chunk_count;
    to->chunks = answer_take(driver, count * sizeof(void *));
    for (uint32_t i = 0; i < count && ranges != NULL && to->chunks != NULL; i++) {
        seqsync__admin__range__init(&ranges[i]);
        ranges[i].sequence = part->chunks[i].sequence;
        ranges[i].first = part->chunks[i].first;
        ranges[i].count = part->chunks[i].count;
        ranges[i].position = part->chunks[i].position;
        to->chunks[to->n_chunks++] = &ranges[i];
    }
}

static int64_t tile_area(const struct seqsync_tile *tile)
{
    const struct rect rect = {.q_first = tile->q_first,
                              .q_end = tile->q_first + tile->q_count,
                              .k_first = tile->k_first,
                              .k_end = tile->k_first + tile->k_count};

    return geometry_area(&rect, tile->band_low, tile->band_high);
}

static void shard_cells(struct driver *driver, const struct plan_part *part,
                        Seqsync__Admin__Shard *to)
{
    const uint32_t count =
        part->source_count < ANSWER_CELLS_MAX ? part->source_count : ANSWER_CELLS_MAX;
    Seqsync__Admin__Cell *cells = answer_take(driver, count * sizeof(*cells));

    to->cells = answer_take(driver, count * sizeof(void *));
    if (cells == NULL || to->cells == NULL) {
        return;
    }
    for (uint32_t i = 0; i < count; i++) {
        seqsync__admin__cell__init(&cells[i]);
        cells[i].source = part->sources[i].rank;
        cells[i].need_rows = part->sources[i].return_rows;
        to->cells[to->n_cells++] = &cells[i];
    }
    for (uint32_t t = 0; t < part->tile_count; t++) {
        if (part->tiles[t].source < count) {
            cells[part->tiles[t].source].area += tile_area(&part->tiles[t]);
        }
    }
}

/* @rows: what each rank reads of others, by space, in rows. */
static void shard_bytes(const struct job *job, struct explain_rank *const rows[SEQSYNC_SPACES_N],
                        uint32_t rank, Seqsync__Admin__Shard *to)
{
    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        if (job->by_heads[e]) {
            continue; /* it reads nobody's keys */
        }
        const struct explain_rank *of = &rows[job->exchanges[e].space][rank];
        const uint64_t row_bytes = job_kv_row_bytes(job, e);
        const uint64_t bytes = (uint64_t)of->bytes_in * row_bytes;
        const uint64_t remote = (uint64_t)of->bytes_in_remote * row_bytes;
        to->need_bytes += bytes + (job_times(job, e) - 1) * remote;
        to->need_remote_bytes += job_times(job, e) * remote;
        to->return_bytes += job->exchanges[e].forward_only
                                ? 0
                                : (uint64_t)of->bytes_in * job_return_row_bytes(job, e);
    }
}

static Seqsync__Admin__Shard *answer_shard(struct driver *driver, const struct job *job,
                                           const struct job_view *view, const struct plan *plan,
                                           struct explain_rank *const rows[SEQSYNC_SPACES_N],
                                           uint32_t rank)
{
    const struct plan_part *part = &plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank];
    const struct rank_view *from = &view->ranks[rank];
    Seqsync__Admin__Shard *to = answer_take(driver, sizeof(*to));

    if (to == NULL) {
        return NULL;
    }
    seqsync__admin__shard__init(to);
    to->rank = rank;
    to->node = from->node;
    to->node_name = answer_text(driver, "%s", driver->names[from->node]);
    to->pid = from->pid;
    to->tokens = part->rows;
    to->area = part->area;
    to->tile_count = part->tile_count;
    to->compute_seconds = (double)from->report.compute_ns * 1e-9;
    to->wait_seconds = (double)from->report.wait_ns * 1e-9;
    to->keys = answer_hidden(driver, from->report.kv_remote_bytes, from->report.kv_busy_ns,
                             from->report.kv_wait_ns);
    to->gradients = answer_hidden(driver, from->report.gradient_bytes,
                                  from->report.gradient_busy_ns, from->report.gradient_wait_ns);
    to->collectives = answer_hidden(driver, from->report.collect_bytes,
                                    from->report.collect_busy_ns, collect_wait_ns(&from->report));
    to->predicted_seconds = job->last_forecast.compute_ns[rank] * 1e-9;
    to->speed = speeds_of(&job->speeds, rank);
    to->phase = answer_text(driver, "%s", from->phase);
    shard_chunks(driver, part, view->rank_count, to);
    shard_cells(driver, part, to);
    shard_bytes(job, rows, rank, to);
    return to;
}

/* Of the fastest rank's. */
static void shards_speeds(Seqsync__Admin__Shards *shards)
{
    double fastest = 0;

    for (size_t i = 0; i < shards->n_shards; i++) {
        fastest = shards->shards[i]->speed > fastest ? shards->shards[i]->speed : fastest;
    }
    for (size_t i = 0; i < shards->n_shards && fastest > 0; i++) {
        shards->shards[i]->speed /= fastest;
    }
}

static void shards_links(struct driver *driver, const struct links *links,
                         Seqsync__Admin__Shards *shards)
{
    Seqsync__Admin__Link *to = answer_take(driver, links->count * sizeof(*to));

    shards->links = answer_take(driver, links->count * sizeof(void *));
    for (uint32_t i = 0; i < links->count && to != NULL && shards->links != NULL; i++) {
        const struct link *link = &links->items[i];
        seqsync__admin__link__init(&to[i]);
        to[i].from = (char *)(uintptr_t)driver->names[link->told.from];
        to[i].to = (char *)(uintptr_t)driver->names[link->told.to];
        to[i].bytes_per_second = 1e3 * link->told.rate;
        to[i].latency_seconds = 1e-6 * link->told.latency;
        to[i].planned_bytes_per_second =
            1e3 * (links_are_uneven(links) ? link->adopted.rate : links->mean.rate);
        shards->links[shards->n_links++] = &to[i];
    }
}

static void shards_calls(struct driver *driver, const struct job *job,
                         Seqsync__Admin__Shards *shards)
{
    Seqsync__Admin__Call *to = answer_take(driver, job->call_count * sizeof(*to));

    shards->calls = answer_take(driver, job->call_count * sizeof(void *));
    for (uint32_t i = 0; i < job->call_count && to != NULL && shards->calls != NULL; i++) {
        seqsync__admin__call__init(&to[i]);
        to[i].first_rank = job->calls[i].first_rank;
        to[i].rank_count = job->calls[i].rank_count;
        to[i].seconds = job->calls[i].seconds;
        to[i].whole_seconds = job->calls[i].whole_seconds;
        shards->calls[shards->n_calls++] = &to[i];
    }
}

/* Whose rows this node has at a time. */
static void shards_depth(const struct job *job, Seqsync__Admin__Shards *shards)
{
    shards->kv_ranks = job->shape.spaces[SEQSYNC_SPACE_TOKENS].receive_count;
    shards->kv_ranks_at_once = shards->kv_ranks;
    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        shards->kv_layers_apart += job->in_berths[e];
    }
    if (shards->kv_layers_apart > 0 && job->berths.count < shards->kv_ranks) {
        shards->kv_ranks_at_once = job->berths.count;
    }
}

static void answer_plan(struct driver *driver, const struct job *job, const struct job_view *view,
                        const struct plan *plan, Seqsync__Admin__Shards *shards)
{
    struct explain_rank *rows[SEQSYNC_SPACES_N];

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        rows[s] = answer_take(driver, view->rank_count * sizeof(*rows[s]));
        if (rows[s] == NULL) {
            return;
        }
        explain_ranks(plan, s, /* row_bytes= */ 1, rows[s]);
    }
    shards->kv_planned_bytes = job->kv_planned_bytes;
    shards->kv_moved_bytes = job->kv_moved_bytes;
    shards->kv_spared_bytes = job->kv_spared_bytes;
    shards->query_planned_bytes = job->query_planned_bytes;
    shards->query_moved_bytes = job->query_moved_bytes;
    shards_depth(job, shards);
    shards->sequence_count = plan->sequence_count;
    shards->planned_link_rate = job->planned_link_rate;
    shards->by_speed = job->is_by_speed;
    shards->strategy = answer_text(driver, "%s", job->strategy);
    shards->predicted_step_seconds = job->last_forecast.step_ns * 1e-9;
    shards->predicted_imbalance = job_imbalance(view, job->last_forecast.compute_ns);
    shards->shards = answer_take(driver, view->rank_count * sizeof(void *));
    for (uint32_t rank = 0; rank < view->rank_count && shards->shards != NULL; rank++) {
        Seqsync__Admin__Shard *shard = answer_shard(driver, job, view, plan, rows, rank);
        if (shard != NULL) {
            shards->shards[shards->n_shards++] = shard;
        }
    }
    shards_speeds(shards);
    shards_links(driver, &job->link_speeds, shards);
}

void answer_shards(struct driver *driver, const char *name, uint32_t uid,
                   Seqsync__Admin__Answer *answer)
{
    Seqsync__Admin__Job *found = answer_find_job(driver, name, uid, answer);
    Seqsync__Admin__Shards *shards = answer_take(driver, sizeof(*shards));
    struct job_view views[ANSWER_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);

    if (found == NULL || shards == NULL) {
        return;
    }
    const struct job *job = driver_job(driver, found->id);
    const bool planned = job != NULL && job->plan != NULL;
    const bool has_calls = job != NULL && job->call_count > 0;
    if (!planned && !has_calls && found->id != 0 && !found->stalled && !found->suspended &&
        !found->is_run) {
        answer_error(driver, answer, SEQSYNC_ERR_INVALID, "the job has no plan on this node",
                     "ask a node that has ranks of it, after its first step began: seqctl nodes");
        return;
    }
    seqsync__admin__shards__init(shards);
    shards->job = found;
    answer->shards = shards;
    if (has_calls) {
        shards_calls(driver, job, shards);
    }
    for (uint32_t i = 0; i < count && planned; i++) {
        struct plan *wide = NULL;
        if (views[i].id != found->id) {
            continue;
        }
        if (job->world_size <= ANSWER_WIDE_RANKS_MAX &&
            explain_tiles(job->plan) <= ANSWER_WIDE_TILES_MAX) {
            (void)plan_widen(job->plan, &wide); /* without memory, there is less to tell */
        }
        answer_plan(driver, job, &views[i], wide != NULL ? wide : job->plan, shards);
        plan_free(wide);
    }
}
