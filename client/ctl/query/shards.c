/* The verb `shards`: who holds which tokens, computes what and waits how long. */
#include "client/ctl/common/ask.h"
#include "client/ctl/common/holds.h"
#include "client/ctl/common/show.h"
#include "client/ctl/common/table.h"
#include "client/ctl/common/text.h"
#include "client/ctl/query/calls.h"
#include "client/ctl/query/groups.h"
#include "client/ctl/query/heat.h"
#include "client/ctl/query/hidden.h"
#include "client/ctl/query/jobs.h"
#include "client/ctl/query/query.h"
#include "client/ctl/query/runs.h"
#include "client/ctl/query/select.h"

#include <stdarg.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

#define WIDTH 100 /* of the default format */
#define SLOW 0.8  /* of the fastest rank's speed: worth a word */

static const struct table_column columns[] = {
    {"RANK", TABLE_RIGHT},
    {"NODE", 0},
    {"PID", TABLE_RIGHT | TABLE_WIDE},
    {"TOKENS", TABLE_RIGHT},
    {"HOLDS", TABLE_SPARE},
    {"TILES", TABLE_RIGHT | TABLE_WIDE},
    {"AREA", TABLE_RIGHT | TABLE_WIDE},
    {"NEED", TABLE_RIGHT | TABLE_WIDE},
    {"REMOTE", TABLE_RIGHT | TABLE_SPARE},
    {"RETURN", TABLE_RIGHT | TABLE_WIDE},
    {"PREDICTED", TABLE_RIGHT | TABLE_WIDE},
    {"COMPUTE", TABLE_RIGHT},
    {"WAIT", TABLE_RIGHT},
    {"SPEED", TABLE_RIGHT | TABLE_WIDE},
    {"KV", TABLE_RIGHT | TABLE_WIDE},
    {"KV BUSY", TABLE_RIGHT | TABLE_WIDE},
    {"KV WAIT", TABLE_RIGHT | TABLE_WIDE},
    {"GRAD", TABLE_RIGHT | TABLE_WIDE},
    {"GRAD BUSY", TABLE_RIGHT | TABLE_WIDE},
    {"GRAD WAIT", TABLE_RIGHT | TABLE_WIDE},
    {"COLL", TABLE_RIGHT | TABLE_WIDE},
    {"COLL BUSY", TABLE_RIGHT | TABLE_WIDE},
    {"COLL WAIT", TABLE_RIGHT | TABLE_WIDE},
    {"PHASE", TABLE_TRUNC},
};

static const char legend[] =
    "\n"
    " HOLDS    sequence:first..last token     REMOTE  K/V bytes per step from other nodes\n"
    " COMPUTE  time computing, last step      WAIT    time waiting for other ranks, last step\n"
    " PHASE    last call (this node's ranks)  -o wide shows all columns; see seqctl(1)\n";

static struct seqsync_chunk shard_chunk(const void *of, size_t index)
{
    const Seqsync__Admin__Shard *shard = of;
    const Seqsync__Admin__Range *range = shard->chunks[index];
    return (struct seqsync_chunk){.sequence = range->sequence,
                                  .position = range->position,
                                  .first = range->first,
                                  .count = range->count};
}

static struct holds shard_holds(const Seqsync__Admin__Shard *shard)
{
    return (struct holds){
        .of = shard, .at = shard_chunk, .known = shard->n_chunks, .count = shard->chunk_count};
}

static json_t *shard_cells_json(const Seqsync__Admin__Shard *shard)
{
    json_t *cells = json_array();
    for (size_t i = 0; i < shard->n_cells; i++) {
        const Seqsync__Admin__Cell *cell = shard->cells[i];
        json_array_append_new(
            cells, json_pack("{s:I, s:I, s:I}", "source", (json_int_t)cell->source, "area",
                             (json_int_t)cell->area, "need_rows", (json_int_t)cell->need_rows));
    }
    return cells;
}

static json_t *shard_json(const Seqsync__Admin__Shard *shard)
{
    const struct holds holds = shard_holds(shard);
    return json_pack(
        "{s:I, s:I, s:o, s:I, s:I, s:o, s:I, s:I, s:I, s:I, s:I, s:I, s:o, s:o, s:o, "
        "s:o, s:o, s:o, s:o, s:o, s:o}",
        "rank", (json_int_t)shard->rank, "node", (json_int_t)shard->node, "node_name",
        text_json(shard->node_name), "pid", (json_int_t)shard->pid, "tokens",
        (json_int_t)shard->tokens, "chunks", holds_json(&holds), "chunk_count",
        (json_int_t)shard->chunk_count, "tile_count", (json_int_t)shard->tile_count, "area",
        (json_int_t)shard->area, "need_bytes", (json_int_t)shard->need_bytes, "need_remote_bytes",
        (json_int_t)shard->need_remote_bytes, "return_bytes", (json_int_t)shard->return_bytes,
        "predicted_seconds", text_json_number(shard->predicted_seconds), "compute_seconds",
        text_json_number(shard->compute_seconds), "speed", text_json_number(shard->speed),
        "wait_seconds", text_json_number(shard->wait_seconds), "keys", hidden_json(shard->keys),
        "gradients", hidden_json(shard->gradients), "collectives", hidden_json(shard->collectives),
        "cells", shard_cells_json(shard), "phase", text_json(shard->phase));
}

static json_t *links_json(const Seqsync__Admin__Shards *shards)
{
    json_t *links = json_array();
    for (size_t i = 0; i < shards->n_links; i++) {
        const Seqsync__Admin__Link *link = shards->links[i];
        json_array_append_new(
            links, json_pack("{s:o, s:o, s:o, s:o, s:o}", "from", text_json(link->from), "to",
                             text_json(link->to), "bytes_per_second",
                             text_json_number(link->bytes_per_second), "latency_seconds",
                             text_json_number(link->latency_seconds), "planned_bytes_per_second",
                             text_json_number(link->planned_bytes_per_second)));
    }
    return links;
}

static json_t *shards_json(const Seqsync__Admin__Shards *shards)
{
    json_t *list = json_array();
    for (size_t i = 0; i < shards->n_shards; i++) {
        json_array_append_new(list, shard_json(shards->shards[i]));
    }
    return json_pack(
        "{s:s, s:o, s:b, s:o, s:o, s:I, s:I, s:I, s:I, s:I, s:I, s:I, s:I, s:I, s:o, s:o, s:o, "
        "s:o, s:o}",
        "schema", "seqctl.shards/1", "strategy", text_json(shards->strategy), "by_speed",
        shards->by_speed, "planned_link_bytes_per_second",
        text_json_number((double)shards->planned_link_rate), "job",
        shards->job ? job_json(shards->job) : json_null(), "sequence_count",
        (json_int_t)shards->sequence_count, "kv_planned_bytes",
        (json_int_t)shards->kv_planned_bytes, "kv_moved_bytes", (json_int_t)shards->kv_moved_bytes,
        "kv_ranks", (json_int_t)shards->kv_ranks, "kv_ranks_at_once",
        (json_int_t)shards->kv_ranks_at_once, "kv_layers_apart",
        (json_int_t)shards->kv_layers_apart, "kv_spared_bytes", (json_int_t)shards->kv_spared_bytes,
        "query_planned_bytes", (json_int_t)shards->query_planned_bytes, "query_moved_bytes",
        (json_int_t)shards->query_moved_bytes, "predicted_step_seconds",
        text_json_number(shards->predicted_step_seconds), "predicted_imbalance",
        text_json_number(shards->predicted_imbalance), "links", links_json(shards), "shards", list,
        "calls", calls_json(shards));
}

static void shards_row(struct table *table, const struct ctl *ctl,
                       const Seqsync__Admin__Shard *shard, uint32_t first_rank)
{
    const struct holds holds = shard_holds(shard);
    table_row(table);
    table_cell(table, "%u", first_rank + shard->rank);
    table_cell(table, "%s", shard->node_name);
    if (shard->pid) {
        table_cell(table, "%d", shard->pid);
    } else {
        table_cell(table, "-"); /* a worker of another node */
    }
    table_cell(table, "%lld", (long long)shard->tokens);
    holds_cell(table, ctl, &holds, 1);
    table_cell(table, "%u", shard->tile_count);
    table_count(table, shard->area);
    table_bytes(table, shard->need_bytes);
    table_bytes(table, shard->need_remote_bytes);
    table_bytes(table, shard->return_bytes);
    hidden_seconds(table, shard->predicted_seconds);
    hidden_seconds(table, shard->compute_seconds);
    hidden_seconds(table, shard->wait_seconds);
    table_percent(table, shard->speed);
    hidden_cells(table, shard->keys);
    hidden_cells(table, shard->gradients);
    hidden_cells(table, shard->collectives);
    table_cell(table, "%s", shard->phase);
}

/* Prints a line of the summary, broken at spaces to fit WIDTH. */
__attribute__((format(printf, 2, 3))) static void title_line(const struct ctl *ctl,
                                                             const char *format, ...)
{
    char line[1024];
    va_list list;
    va_start(list, format);
    vsnprintf(line, sizeof(line), format, list);
    va_end(list);
    int indent = 1;
    for (const char *at = line; *at != '\0'; indent = 3) {
        const int length = (int)text_line_length(at, (size_t)(WIDTH - indent));
        fprintf(ctl->out, "%*s%.*s\n", indent, "", length, at);
        at += (size_t)length + strspn(at + length, " ");
    }
}

/* The slowest, and how fast the fastest is. */
static void links_title(const struct ctl *ctl, const Seqsync__Admin__Shards *shards)
{
    const Seqsync__Admin__Link *slowest = NULL;
    char slow[32];
    char fast[32];
    double most = 0;
    for (size_t i = 0; i < shards->n_links; i++) {
        const Seqsync__Admin__Link *link = shards->links[i];
        if (link->bytes_per_second > 0 && link->bytes_per_second < 1e18) {
            slowest =
                !slowest || link->bytes_per_second < slowest->bytes_per_second ? link : slowest;
            most = link->bytes_per_second > most ? link->bytes_per_second : most;
        }
    }
    if (slowest) {
        title_line(ctl, "links between nodes: %s/s (%s to %s) to %s/s",
                   text_bytes(slow, sizeof(slow), (uint64_t)slowest->bytes_per_second),
                   slowest->from, slowest->to, text_bytes(fast, sizeof(fast), (uint64_t)most));
    }
    if (shards->planned_link_rate > 0) {
        title_line(ctl, "the plan assumes %.10g Mbit/s between nodes",
                   8e-6 * (double)shards->planned_link_rate);
    }
}

/* Who holds the others up, where plans are the same in each run. */
static void speeds_title(const struct ctl *ctl, const Seqsync__Admin__Shards *shards)
{
    const Seqsync__Admin__Shard *slowest = NULL;
    for (size_t i = 0; i < shards->n_shards && !shards->by_speed; i++) {
        const Seqsync__Admin__Shard *shard = shards->shards[i];
        if (shard->speed > 0 && shard->speed < SLOW && shard->tokens > 0 &&
            (!slowest || shard->speed < slowest->speed)) {
            slowest = shard;
        }
    }
    if (slowest) {
        title_line(ctl,
                   "rank %u is %.0f%% as fast as the fastest; SEQSYNC_PLACE_MEASURED would give it "
                   "less work",
                   slowest->rank, 100 * slowest->speed);
    }
}

static void shares_title(const struct ctl *ctl, const Seqsync__Admin__Shards *shards,
                         int64_t tokens)
{
    char text[WIDTH] = "";

    for (size_t i = 0; i < shards->n_shards; i++) {
        const size_t length = strlen(text);
        snprintf(text + length, sizeof(text) - length, " %.0f%%",
                 100.0 * (double)shards->shards[i]->tokens / (double)tokens);
    }
    title_line(ctl, "the ranks' shares of the tokens:%s", text);
}

static void plan_title(const struct ctl *ctl, const Seqsync__Admin__Shards *shards)
{
    const Seqsync__Admin__Job *job = shards->job;
    char a[32];
    char b[32];
    char c[32];
    int64_t tokens = 0;

    /* The job's are those of the last step that was committed. */
    for (size_t i = 0; i < shards->n_shards; i++) {
        tokens += shards->shards[i]->tokens;
    }
    title_line(ctl, "plan: %s   %lld tokens in %u sequence%s", shards->strategy, (long long)tokens,
               shards->sequence_count, shards->sequence_count == 1 ? "" : "s");
    if (shards->by_speed && tokens > 0) {
        shares_title(ctl, shards, tokens);
    }
    title_line(ctl, "K/V to this node: %s of %s planned",
               text_bytes(a, sizeof(a), shards->kv_moved_bytes),
               text_bytes(b, sizeof(b), shards->kv_planned_bytes));
    if (shards->kv_layers_apart > 0) {
        title_line(ctl,
                   "K/V of %u of %u remote ranks fit at a time, in %u layer%s; backward fetches "
                   "them again",
                   shards->kv_ranks_at_once, shards->kv_ranks, shards->kv_layers_apart,
                   shards->kv_layers_apart == 1 ? "" : "s");
    }
    if (shards->query_planned_bytes > 0) {
        title_line(ctl, "queries and outputs to this node: %s of %s planned, which saves %s of K/V",
                   text_bytes(a, sizeof(a), shards->query_moved_bytes),
                   text_bytes(b, sizeof(b), shards->query_planned_bytes),
                   text_bytes(c, sizeof(c), shards->kv_spared_bytes));
    }
    if (job_ns(shards->predicted_step_seconds) > 0 && job_ns(job->step_seconds) > 0) {
        title_line(ctl, "last step: %s, predicted %s   imbalance %.2f, predicted %.2f",
                   text_duration(a, sizeof(a), job_ns(job->step_seconds)),
                   text_duration(b, sizeof(b), job_ns(shards->predicted_step_seconds)),
                   job->imbalance, shards->predicted_imbalance);
    } else if (job->imbalance > 0) {
        title_line(ctl, "imbalance %.2f", job->imbalance);
    }
    speeds_title(ctl, shards);
    links_title(ctl, shards);
}

static void shards_title(const struct ctl *ctl, const Seqsync__Admin__Shards *shards)
{
    const Seqsync__Admin__Job *job = shards->job;
    char time[32];

    title_line(ctl, "job %s  %s  step %llu  generation %llu   %u ranks on %u nodes", job->name,
               job_state(job), (unsigned long long)job->step, (unsigned long long)job->generation,
               job->world_size, job->node_count);
    if (shards->n_shards > 0) {
        plan_title(ctl, shards);
    }
    if (job->is_run) {
        char summary[WIDTH];
        title_line(ctl, "%s", runs_summary(summary, sizeof(summary), job));
        if (job->summed_bytes > 0 && job->sent_bytes > 0) {
            title_line(ctl, "%s", runs_sent(summary, sizeof(summary), job));
        }
    }
    if (job->part_of[0] != '\0') {
        title_line(ctl, "part of %s, which has the script's steps and rank numbers", job->part_of);
    }
    if (job->verdict) {
        title_line(ctl, "parity check in step %llu: the loss differs by %.1e, gradients by %.1e",
                   (unsigned long long)job->verdict->step, job->verdict->loss,
                   job->verdict->gradient);
    }
    if (job->waits_for[0] != '\0') {
        title_line(ctl, "has waited %s for %s",
                   text_duration(time, sizeof(time), job_ns(job->waits_seconds)), job->waits_for);
    }
}

static uint32_t terminal_columns(const struct ctl *ctl)
{
    struct winsize size;
    int fd = fileno(ctl->out);
    if (fd >= 0 && isatty(fd) && ioctl(fd, TIOCGWINSZ, &size) == 0 && size.ws_col > 0) {
        return size.ws_col;
    }
    return WIDTH;
}

static int shards_text(const struct ctl *ctl, const Seqsync__Admin__Shards *shards,
                       struct error *error)
{
    bool for_people = ctl->format == CTL_TABLE || ctl->format == CTL_WIDE;
    const bool titled = for_people && shards->job && !ctl->no_headers;
    const bool is_run = shards->job && shards->job->is_run;
    if (titled) {
        shards_title(ctl, shards);
        if (shards->n_calls > 0) {
            fputc('\n', ctl->out);
            const int printed = calls_print(ctl, shards, error);
            if (printed != EX_OK) {
                return printed;
            }
        }
        if (shards->n_shards == 0 && !is_run) {
            return EX_OK; /* it is forming, or has no plan on this node */
        }
        fputc('\n', ctl->out);
    }
    if (is_run) {
        return runs_print(ctl, shards->job, error);
    }
    struct table *table = table_new(columns, sizeof(columns) / sizeof(columns[0]));
    table_limit(table, WIDTH);
    for (size_t i = 0; i < shards->n_shards; i++) {
        shards_row(table, ctl, shards->shards[i], 0);
    }
    int status = table_print(table, ctl, error);
    table_free(table);
    if (status == EX_OK && titled && ctl->format == CTL_TABLE) {
        fputs(legend, ctl->out);
    }
    if (status == EX_OK && ctl->heat && for_people) {
        fputc('\n', ctl->out);
        status = heat_print(ctl, shards, terminal_columns(ctl), error);
    }
    return status;
}

/* Adds the group @job to @table, or else to @list. A daemon has only the plans of its own ranks. */
static int add_group(struct ctl *ctl, const Seqsync__Admin__Job *job, struct table *table,
                     json_t *list, struct error *error)
{
    Seqsync__Admin__Shards unknown = SEQSYNC__ADMIN__SHARDS__INIT;
    const uint32_t first_rank = (uint32_t)groups_index(job->name) * job->world_size;
    struct ask ask = ASK_NULL;
    struct error own = {0};
    int status = ask_daemon(&ask, ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_SHARDS, job->name, &own);
    const Seqsync__Admin__Shards *shards = status == EX_OK ? ask.answer->shards : NULL;

    if (status != EX_OK && status != EX_DATAERR) {
        *error = own;
        ask_deinit(&ask);
        return status;
    }
    unknown.job = (Seqsync__Admin__Job *)(uintptr_t)job; /* only read */
    shards = shards != NULL ? shards : &unknown;
    if (list != NULL) {
        json_array_append_new(list, shards_json(shards));
    } else if ((ctl->format == CTL_TABLE || ctl->format == CTL_WIDE) && !ctl->no_headers) {
        title_line(ctl, "job %s  %s  step %llu  ranks %u-%u  %s%s", job->name, job_state(job),
                   (unsigned long long)job->step, first_rank, first_rank + job->world_size - 1,
                   shards->n_shards > 0 ? "plan: " : "no plan on this node", shards->strategy);
    }
    for (size_t i = 0; i < shards->n_shards && list == NULL; i++) {
        shards_row(table, ctl, shards->shards[i], first_rank);
    }
    ask_deinit(&ask);
    return EX_OK;
}

/* One table for all groups of the model that the command names. Sets @found if it has any. */
static int groups_run(struct ctl *ctl, bool *found, struct error *error)
{
    struct ask ask = ASK_NULL;
    int status = ask_daemon(&ask, ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS, NULL, error);
    const size_t count = status == EX_OK ? ask.answer->n_jobs : 0;
    struct table *table = table_new(columns, sizeof(columns) / sizeof(columns[0]));
    json_t *list = ctl->json ? json_array() : NULL;

    table_limit(table, WIDTH);
    groups_sort(count > 0 ? ask.answer->jobs : NULL, count);
    for (size_t i = 0; i < count && status == EX_OK; i++) {
        if (groups_belongs(ask.answer->jobs[i], ctl->words[0])) {
            *found = true;
            status = ctl->quiet ? EX_OK : add_group(ctl, ask.answer->jobs[i], table, list, error);
        }
    }
    if (status == EX_OK && *found && ctl->json) {
        status = show_json(
            ctl, json_pack("{s:s, s:O}", "schema", "seqctl.groups/1", "groups", list), error);
    } else if (status == EX_OK && *found && !ctl->quiet) {
        status = table_print(table, ctl, error);
    }
    json_decref(list);
    table_free(table);
    ask_deinit(&ask);
    return status;
}

static int shards_by_name(struct ctl *ctl, struct error *error)
{
    if (strstr(ctl->words[0], ".model") != NULL && groups_index(ctl->words[0]) < 0) {
        bool found = false;
        const int status = groups_run(ctl, &found, error);
        if (status != EX_OK || found) {
            return status;
        }
    }
    struct ask ask = ASK_NULL;
    int status =
        ask_daemon(&ask, ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_SHARDS, ctl->words[0], error);
    if (status == EX_OK && !ask.answer->shards) {
        status = error_set(error, EX_PROTOCOL, "PROTOCOL", "the answer holds no shards");
    } else if (status == EX_OK && ctl->json) {
        status = show_json(ctl, shards_json(ask.answer->shards), error);
    } else if (status == EX_OK && !ctl->quiet) {
        status = shards_text(ctl, ask.answer->shards, error);
    }
    ask_deinit(&ask);
    return status;
}

int shards_run(struct ctl *ctl, struct error *error)
{
    return select_job(ctl, SELECT_TO_SHOW, shards_by_name, error);
}
