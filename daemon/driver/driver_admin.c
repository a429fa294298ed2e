/* Answers for seqctl, made from what the engine and the jobs know at this moment. A question
 * changes nothing. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/driver_private.h"
#include "daemon/plan/explain.h"
#include "daemon/plan/model/geometry.h"
#include "daemon/plan/planner.h"

#include <math.h>
#include <seqsync/status.h>
#include <seqsync/version.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define DAMAGE_TOLD_NS (600000 * LOOP_NS_PER_MS) /* as a problem, since it was first seen */
#define ANSWER_CHUNKS_MAX 65536 /* ranges told of all ranks, which take 1 to 2 MiB */
#define ANSWER_RANK_CHUNKS_MAX 4096
#define ANSWER_CELLS_MAX 1024
#define ANSWER_JOBS_MAX (ENGINE_JOBS_MAX * 2)

/* A node has tiles of its own ranks only. Of others', they are made for the answer, in the loop,
 * which must not be long: not of a large job, whose answer would have no room for them either, nor
 * of many tiles, of which it makes and counts some millions in a second. */
#define ANSWER_WIDE_RANKS_MAX 64
#define ANSWER_WIDE_TILES_MAX (1 << 18)

/* Memory of one answer: a list of blocks, freed when the next question comes. */
struct driver_answer {
    struct driver_answer *next;
    uint64_t data[];
};

static void *answer_take(struct driver *driver, size_t bytes)
{
    struct driver_answer *block = calloc(1, sizeof(*block) + bytes + 8);

    if (block == NULL) {
        return NULL;
    }
    block->next = driver->answer;
    driver->answer = block;
    return block->data;
}

void driver_admin_close(struct driver *driver)
{
    while (driver->answer != NULL) {
        struct driver_answer *block = driver->answer;
        driver->answer = block->next;
        free(block);
    }
}

/* "" if there is no memory: a question must not end the daemon. */
static char *answer_text(struct driver *driver, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

static char *answer_text(struct driver *driver, const char *format, ...)
{
    char *text = answer_take(driver, MESSAGE_TEXT_MAX);
    va_list args;

    if (text == NULL) {
        return (char *)(uintptr_t)protobuf_c_empty_string;
    }
    va_start(args, format);
    vsnprintf(text, MESSAGE_TEXT_MAX, format, args);
    va_end(args);
    return text;
}

static void answer_error(struct driver *driver, Seqsync__Admin__Answer *answer, int32_t code,
                         const char *text, const char *hint)
{
    Seqsync__Admin__Error *error = answer_take(driver, sizeof(*error));

    if (error == NULL) {
        return;
    }
    seqsync__admin__error__init(error);
    error->code = code;
    error->text = answer_text(driver, "%s", text);
    error->hint = answer_text(driver, "%s", hint);
    answer->error = error;
}

/* ---- jobs ---- */

static const char *job_state_text(enum job_state state)
{
    static const char *const texts[] = {"", "forming", "running", "failed", "ended"};

    return texts[state];
}

static uint64_t larger(uint64_t a, uint64_t b)
{
    return a > b ? a : b;
}

/* max / mean of the compute times that the ranks reported, or were predicted to; 0 = none. */
static double job_imbalance(const struct job_view *view, const double *predicted)
{
    double sum = 0, max = 0;

    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        const double ns =
            predicted != NULL ? predicted[rank] : (double)view->ranks[rank].report.compute_ns;
        sum += ns;
        max = ns > max ? ns : max;
    }
    return sum > 0 ? max / (sum / view->rank_count) : 0;
}

static uint32_t job_nodes(const struct job_view *view)
{
    bool seen[SEQSYNC_NODES_MAX] = {false};
    uint32_t count = 0;

    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        if (view->ranks[rank].joined && !seen[view->ranks[rank].node]) {
            seen[view->ranks[rank].node] = true;
            count++;
        }
    }
    return count;
}

static Seqsync__Admin__Hidden *answer_hidden(struct driver *driver, uint64_t bytes,
                                             uint64_t busy_ns, uint64_t wait_ns)
{
    Seqsync__Admin__Hidden *hidden = answer_take(driver, sizeof(*hidden));

    if (hidden != NULL) {
        seqsync__admin__hidden__init(hidden);
        hidden->bytes = bytes;
        hidden->busy_seconds = (double)busy_ns * 1e-9;
        hidden->wait_seconds = (double)wait_ns * 1e-9;
    }
    return hidden;
}

/* All that the rank waited for that was neither keys nor buckets. */
static uint64_t collect_wait_ns(const struct rank_report *report)
{
    const uint64_t others = report->kv_wait_ns + report->gradient_wait_ns;

    return report->wait_ns > others ? report->wait_ns - others : 0;
}

/* Bytes in all, and the longest times of any rank. */
static void job_hidden(struct driver *driver, const struct job_view *view, Seqsync__Admin__Job *job)
{
    bool seen[SEQSYNC_NODES_MAX] = {false};
    struct rank_report most = {.tokens = 0};
    uint64_t most_collect_wait_ns = 0;

    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        const struct rank_report *report = &view->ranks[rank].report;
        most.kv_remote_bytes += report->kv_remote_bytes;
        /* Every rank of a node tells what came to the node. */
        most.gradient_bytes += seen[view->ranks[rank].node] ? 0 : report->gradient_bytes;
        most.collect_bytes += seen[view->ranks[rank].node] ? 0 : report->collect_bytes;
        seen[view->ranks[rank].node] = true;
        most.kv_busy_ns = larger(most.kv_busy_ns, report->kv_busy_ns);
        most.kv_wait_ns = larger(most.kv_wait_ns, report->kv_wait_ns);
        most.gradient_busy_ns = larger(most.gradient_busy_ns, report->gradient_busy_ns);
        most.gradient_wait_ns = larger(most.gradient_wait_ns, report->gradient_wait_ns);
        most.collect_busy_ns = larger(most.collect_busy_ns, report->collect_busy_ns);
        most_collect_wait_ns = larger(most_collect_wait_ns, collect_wait_ns(report));
    }
    job->keys = answer_hidden(driver, most.kv_remote_bytes, most.kv_busy_ns, most.kv_wait_ns);
    job->gradients =
        answer_hidden(driver, most.gradient_bytes, most.gradient_busy_ns, most.gradient_wait_ns);
    job->collectives =
        answer_hidden(driver, most.collect_bytes, most.collect_busy_ns, most_collect_wait_ns);
}

/* NULL: there was no comparison, or none that this node heard of. */
static Seqsync__Admin__Verdict *answer_verdict(struct driver *driver, const struct verdict *verdict)
{
    Seqsync__Admin__Verdict *to = verdict->step > 0 ? answer_take(driver, sizeof(*to)) : NULL;

    if (to != NULL) {
        seqsync__admin__verdict__init(to);
        to->step = verdict->step;
        to->loss = verdict->loss;
        to->gradient = verdict->gradient;
    }
    return to;
}

static Seqsync__Admin__Job *answer_job(struct driver *driver, const struct job_view *view)
{
    Seqsync__Admin__Job *job = answer_take(driver, sizeof(*job));
    char waits_for[MESSAGE_TEXT_MAX];

    if (job == NULL) {
        return NULL;
    }
    seqsync__admin__job__init(job);
    job->id = view->id;
    job->generation = view->generation;
    job->name = answer_text(driver, "%s", view->name);
    job->state = answer_text(driver, "%s", job_state_text(view->state));
    job->step = view->step;
    job->world_size = view->world_size;
    job->node_count = job_nodes(view);
    job->tokens = (uint64_t)view->total_tokens;
    job->loss = view->loss_count > 0 ? view->losses[view->loss_count - 1] : NAN;
    job->losses = answer_take(driver, view->loss_count * sizeof(double));
    if (job->losses != NULL) {
        memcpy(job->losses, view->losses, view->loss_count * sizeof(double));
        job->n_losses = view->loss_count;
    }
    job->imbalance = job_imbalance(view, NULL);
    job_hidden(driver, view, job);
    job->step_seconds = (double)view->step_ns * 1e-9;
    job->tokens_per_second = view->step_ns > 0 ? (double)view->total_tokens / job->step_seconds : 0;
    job->verdict = answer_verdict(driver, &view->verdict);
    job->waits_seconds =
        (double)engine_job_waits(driver->engine, view->id, waits_for, sizeof(waits_for)) * 1e-9;
    job->waits_for = answer_text(driver, "%s", waits_for);
    job->reason = answer_text(driver, "%s", view->end != NULL ? view->end->text : "");
    return job;
}

static void answer_jobs(struct driver *driver, Seqsync__Admin__Answer *answer)
{
    struct job_view views[ANSWER_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);

    answer->jobs = answer_take(driver, count * sizeof(*answer->jobs));
    for (uint32_t i = 0; i < count && answer->jobs != NULL; i++) {
        Seqsync__Admin__Job *job = answer_job(driver, &views[i]);
        if (job != NULL) {
            answer->jobs[answer->n_jobs++] = job;
        }
    }
}

/* ---- nodes ---- */

/* What the running jobs have on one node. */
struct node_load {
    uint32_t workers;
    uint64_t tokens;
};

static void node_loads(const struct driver *driver, struct node_load loads[SEQSYNC_NODES_MAX])
{
    struct job_view views[ANSWER_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);

    for (uint32_t i = 0; i < count; i++) {
        for (uint32_t rank = 0; views[i].state == JOB_RUNNING && rank < views[i].rank_count;
             rank++) {
            const struct rank_view *from = &views[i].ranks[rank];
            loads[from->node].workers++;
            loads[from->node].tokens += (uint64_t)from->report.tokens;
        }
    }
}

static Seqsync__Admin__Node *answer_node(struct driver *driver, uint32_t node,
                                         const struct node_load *load)
{
    Seqsync__Admin__Node *to = answer_take(driver, sizeof(*to));
    const bool self = node == driver->node;
    struct peer_view peer = {.up = true, .silent_ns = 0, .reason = ""};

    if (to == NULL) {
        return NULL;
    }
    if (!self) {
        engine_peer(driver->engine, node, &peer);
    }
    seqsync__admin__node__init(to);
    to->name = answer_text(driver, "%s", driver->names[node]);
    to->state = answer_text(driver, "%s", peer.up ? "up" : "down");
    to->role = answer_text(driver, "%s", node == 0 ? "conductor" : "-");
    to->self = self;
    to->endpoint = answer_text(driver, "%s", driver->config->members[node].endpoint);
    to->silent_ns = peer.silent_ns;
    to->arena_bytes = self ? driver->quota.used_bytes : 0;
    to->arena_limit_bytes = self ? driver->quota.limit_bytes : 0;
    to->version = answer_text(
        driver, "%s", self ? SEQSYNC_VERSION_STRING : peer_port_version(driver->peer_port, node));
    to->rtt_ns = self ? 0 : peer_port_rtt_ns(driver->peer_port, node);
    to->bytes_per_second =
        self ? 0 : (double)bulk_link_speed(driver->bulk, node, to->rtt_ns).bytes_per_second;
    const char *why = self || peer.up ? "" : peer_port_reason(driver->peer_port, node);
    to->reason = answer_text(driver, "%s", why[0] != '\0' ? why : peer.reason);
    to->workers = load->workers;
    to->tokens = load->tokens;
    return to;
}

static void answer_nodes(struct driver *driver, Seqsync__Admin__Answer *answer)
{
    struct node_load loads[SEQSYNC_NODES_MAX] = {{.workers = 0}};

    node_loads(driver, loads);
    answer->nodes = answer_take(driver, driver->node_count * sizeof(*answer->nodes));
    for (uint32_t node = 0; node < driver->node_count && answer->nodes != NULL; node++) {
        Seqsync__Admin__Node *to = answer_node(driver, node, &loads[node]);
        if (to != NULL) {
            answer->nodes[answer->n_nodes++] = to;
        }
    }
}

/* ---- shards ---- */

static void shard_chunks(struct driver *driver, const struct plan_part *part, uint32_t rank_count,
                         Seqsync__Admin__Shard *to)
{
    const uint32_t fair = ANSWER_CHUNKS_MAX / rank_count;
    const uint32_t share = fair < ANSWER_RANK_CHUNKS_MAX ? fair : ANSWER_RANK_CHUNKS_MAX;
    const uint32_t count = part->chunk_count < share ? part->chunk_count : share;
    Seqsync__Admin__Range *ranges = answer_take(driver, count * sizeof(*ranges));

    to->chunk_count = part->chunk_count;
    to->chunks = answer_take(driver, count * sizeof(*to->chunks));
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

    to->cells = answer_take(driver, count * sizeof(*to->cells));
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

    shards->links = answer_take(driver, links->count * sizeof(*shards->links));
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
                        const struct plan *plan, Seqsync__Admin__Answer *answer)
{
    Seqsync__Admin__Shards *shards = answer_take(driver, sizeof(*shards));
    struct explain_rank *rows[SEQSYNC_SPACES_N];

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        rows[s] = answer_take(driver, view->rank_count * sizeof(*rows[s]));
        if (rows[s] == NULL) {
            return;
        }
        explain_ranks(plan, s, /* row_bytes= */ 1, rows[s]);
    }
    if (shards == NULL) {
        return;
    }
    seqsync__admin__shards__init(shards);
    shards->job = answer_job(driver, view);
    shards->kv_planned_bytes = job->kv_planned_bytes;
    shards->kv_moved_bytes = job->kv_moved_bytes;
    shards->kv_spared_bytes = job->kv_spared_bytes;
    shards->query_planned_bytes = job->query_planned_bytes;
    shards->query_moved_bytes = job->query_moved_bytes;
    shards_depth(job, shards);
    shards->sequence_count = plan->sequence_count;
    shards->by_speed = job->is_by_speed;
    shards->strategy = answer_text(driver, "%s", job->strategy);
    shards->predicted_step_seconds = job->last_forecast.step_ns * 1e-9;
    shards->predicted_imbalance = job_imbalance(view, job->last_forecast.compute_ns);
    shards->shards = answer_take(driver, view->rank_count * sizeof(*shards->shards));
    for (uint32_t rank = 0; rank < view->rank_count && shards->shards != NULL; rank++) {
        Seqsync__Admin__Shard *shard = answer_shard(driver, job, view, plan, rows, rank);
        if (shard != NULL) {
            shards->shards[shards->n_shards++] = shard;
        }
    }
    shards_speeds(shards);
    shards_links(driver, &job->link_speeds, shards);
    answer->shards = shards;
}

static void answer_shards(struct driver *driver, const char *name, Seqsync__Admin__Answer *answer)
{
    struct job_view views[ANSWER_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);
    const struct job_view *view = NULL;
    char text[2 * SEQSYNC_NAME_MAX + 80];

    for (uint32_t i = 0; i < count && view == NULL; i++) {
        view = strcmp(views[i].name, name) == 0 ? &views[i] : NULL;
    }
    if (view == NULL) {
        snprintf(text, sizeof(text), "there is no job \"%.*s\" on %s", SEQSYNC_NAME_MAX, name,
                 driver->names[driver->node]);
        answer_error(driver, answer, SEQSYNC_ERR_INVALID, text, "seqctl jobs");
        return;
    }
    if (view->state == JOB_FAILED || view->state == JOB_ENDED) {
        snprintf(text, sizeof(text),
                 "job \"%s\" has ended; who held what is known only while it runs", view->name);
        answer_error(driver, answer, SEQSYNC_ERR_INVALID, text, "seqctl jobs");
        return;
    }
    const struct job *job = driver_job(driver, view->id);
    if (job == NULL || job->plan == NULL) {
        answer_error(driver, answer, SEQSYNC_ERR_INVALID, "the job has no plan on this node",
                     "ask a node that has ranks of it, after its first step began: seqctl nodes");
        return;
    }
    struct plan *wide = NULL;
    if (job->world_size <= ANSWER_WIDE_RANKS_MAX &&
        explain_tiles(job->plan) <= ANSWER_WIDE_TILES_MAX) {
        (void)plan_widen(job->plan, &wide); /* without memory, there is less to tell */
    }
    answer_plan(driver, job, view, wide != NULL ? wide : job->plan, answer);
    plan_free(wide);
}

/* ---- status ---- */

static void status_add_problem(struct driver *driver, Seqsync__Admin__Status *status, char *text)
{
    if (status->problems == NULL) {
        status->problems =
            answer_take(driver, (SEQSYNC_NODES_MAX + ANSWER_JOBS_MAX) * sizeof(char *));
    }
    if (status->problems != NULL && status->n_problems < SEQSYNC_NODES_MAX + ANSWER_JOBS_MAX) {
        status->problems[status->n_problems++] = text;
    }
}

static void status_peers(struct driver *driver, Seqsync__Admin__Status *status)
{
    for (uint32_t node = 0; node < driver->node_count; node++) {
        struct peer_view peer = {.up = true};
        if (node != driver->node) {
            engine_peer(driver->engine, node, &peer);
        }
        status->nodes_up += peer.up;
        status->nodes_down += !peer.up;
        if (!peer.up) {
            const char *why = peer_port_reason(driver->peer_port, node);
            status_add_problem(driver, status,
                               answer_text(driver, "PEER_DOWN %s is down: %s", driver->names[node],
                                           why[0] != '\0' ? why : peer.reason));
        }
    }
}

static void status_jobs(struct driver *driver, Seqsync__Admin__Status *status)
{
    struct job_view views[ANSWER_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);

    for (uint32_t i = 0; i < count; i++) {
        status->jobs_running += views[i].state == JOB_RUNNING;
        status->jobs_forming += views[i].state == JOB_FORMING;
    }
}

/* What was sent again long ago is no reason to keep a node out. */
static void status_damage(struct driver *driver, Seqsync__Admin__Status *status)
{
    const uint64_t now_ns = driver_now(driver);

    if (status->checksum_errors != driver->damaged) {
        driver->damaged = status->checksum_errors;
        driver->damaged_ns = now_ns;
    }
    if (driver->damaged > 0 && now_ns - driver->damaged_ns < DAMAGE_TOLD_NS) {
        status_add_problem(driver, status,
                           answer_text(driver, "CHECKSUM %llu messages were damaged on the way",
                                       (unsigned long long)driver->damaged));
    }
}

static const char *health_of(const struct driver *driver, const Seqsync__Admin__Status *status)
{
    struct peer_view conductor = {.up = true};

    if (driver->node != 0) {
        engine_peer(driver->engine, 0, &conductor);
    }
    if (!conductor.up) {
        return "critical"; /* no job can run */
    }
    return status->n_problems > 0 ? "warn" : "ok";
}

static void answer_status(struct driver *driver, Seqsync__Admin__Answer *answer)
{
    Seqsync__Admin__Status *status = answer_take(driver, sizeof(*status));
    struct bulk_counters bulk;
    struct peer_port_counters peers;
    struct worker_port_counters workers;

    if (status == NULL) {
        return;
    }
    seqsync__admin__status__init(status);
    bulk_counters(driver->bulk, &bulk);
    peer_port_counters(driver->peer_port, &peers);
    worker_port_counters(driver->worker_port, &workers);
    status->node = answer_text(driver, "%s", driver->names[driver->node]);
    status->version = answer_text(driver, "%s", SEQSYNC_VERSION_STRING);
    status->uptime_ns = driver_now(driver) - driver->started_ns;
    status_peers(driver, status);
    status_jobs(driver, status);
    status->workers = workers.workers;
    status->arena_bytes = driver->quota.used_bytes;
    status->arena_limit_bytes = driver->quota.limit_bytes;
    status->bulk_sent_bytes = bulk.sent_bytes;
    status->bulk_received_bytes = bulk.received_bytes;
    status->reduced_bytes = driver->host.reduced_bytes;
    status->conductor = answer_text(driver, "%s", driver->names[0]);
    status->rejected_frames = bulk.rejected_frames + peers.rejected + workers.violations;
    status->checksum_errors = bulk.checksum_errors + peers.damaged;
    status->loop_rescues = peers.rescues + bulk.rescues;
    status->unexpected_frames = bulk.unexpected_frames;
    status->duplicate_frames = bulk.duplicate_frames;
    status->resent_frames = bulk.resent_frames;
    status_damage(driver, status);
    status->health = answer_text(driver, "%s", health_of(driver, status));
    answer->status = status;
}

static void admin_on_request(void *ctx, const Seqsync__Admin__Request *request,
                             Seqsync__Admin__Answer *answer)
{
    struct driver *driver = ctx;

    driver_admin_close(driver);
    answer->version = answer_text(driver, "%s", SEQSYNC_VERSION_STRING);
    switch (request->question) {
    case SEQSYNC__ADMIN__QUESTION__QUESTION_STATUS:
        answer_status(driver, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_NODES:
        answer_nodes(driver, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS:
        answer_jobs(driver, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_SHARDS:
        answer_shards(driver, request->job, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_HOST:
        answer->host = driver_host(driver);
        return;
    default:
        return; /* the version is in every answer */
    }
}

const struct admin_port_ops driver_admin_ops = {.on_request = admin_on_request};
