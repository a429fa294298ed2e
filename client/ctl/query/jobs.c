/* The verb `jobs`. */
#include "client/ctl/query/jobs.h"

#include "client/ctl/common/show.h"
#include "client/ctl/common/text.h"
#include "client/ctl/query/hidden.h"
#include "client/ctl/query/query.h"
#include "client/ctl/query/runs.h"
#include "client/ctl/query/survey.h"

#include <math.h>
#include <pwd.h>
#include <string.h>

#define JOBS_WIDTH 120            /* of the default format */
#define JOBS_GENERATION_COLUMN 22 /* shown when a job is elastic */
#define JOBS_RUN_COLUMN 27        /* the first of those that are shown when a job is a run */
#define JOBS_RUN_COLUMNS 3
#define JOBS_SPARK_CELLS 12 /* last losses that are drawn */

static const struct table_column columns[] = {
    {"JOB", 0},
    {"STATE", 0},
    {"STEP", TABLE_RIGHT},
    {"RANKS", TABLE_RIGHT},
    {"NODES", TABLE_RIGHT | TABLE_SPARE},
    {"TOKENS", TABLE_RIGHT | TABLE_SPARE},
    {"TOK/S", TABLE_RIGHT | TABLE_OPTIONAL},
    {"STEP TIME", TABLE_RIGHT | TABLE_OPTIONAL},
    {"LOSS", TABLE_RIGHT | TABLE_OPTIONAL},
    {"TREND", TABLE_SPARE},
    {"IMBAL", TABLE_RIGHT | TABLE_SPARE},
    {"KV", TABLE_RIGHT | TABLE_WIDE},
    {"KV BUSY", TABLE_RIGHT | TABLE_WIDE},
    {"KV WAIT", TABLE_RIGHT | TABLE_WIDE},
    {"GRAD", TABLE_RIGHT | TABLE_WIDE},
    {"GRAD BUSY", TABLE_RIGHT | TABLE_WIDE},
    {"GRAD WAIT", TABLE_RIGHT | TABLE_WIDE},
    {"COLL", TABLE_RIGHT | TABLE_WIDE},
    {"COLL BUSY", TABLE_RIGHT | TABLE_WIDE},
    {"COLL WAIT", TABLE_RIGHT | TABLE_WIDE},
    {"LOSS DIFF", TABLE_RIGHT | TABLE_WIDE},
    {"GRAD DIFF", TABLE_RIGHT | TABLE_WIDE},
    [JOBS_GENERATION_COLUMN] = {"GEN", TABLE_RIGHT | TABLE_WIDE},
    {"REASON", TABLE_CSV_ONLY}, /* scripts find it here, people after the other columns */
    {"USER", TABLE_OPTIONAL},
    {"AGE", TABLE_RIGHT | TABLE_OPTIONAL},
    {"SLURM NAME", TABLE_OPTIONAL},
    [JOBS_RUN_COLUMN] = {"SPLIT", TABLE_RIGHT | TABLE_WIDE},
    {"SUMMED", TABLE_RIGHT | TABLE_WIDE | TABLE_SPARE},
    {"PEAK", TABLE_RIGHT | TABLE_WIDE | TABLE_OPTIONAL},
    {"REASON", TABLE_TRUNC | TABLE_NO_CSV | TABLE_BELOW},
};

uint64_t job_ns(double seconds)
{
    return seconds > 0 && seconds < 1e9 ? (uint64_t)(seconds * 1e9) : 0;
}

/* The user's name, or else number. */
static const char *user_name(char *out, size_t size, uint32_t uid)
{
    const struct passwd *user = getpwuid(uid);

    if (user != NULL) {
        snprintf(out, size, "%s", user->pw_name);
    } else {
        snprintf(out, size, "%u", uid);
    }
    return out;
}

bool job_is_live(const Seqsync__Admin__Job *job)
{
    return strcmp(job->state, "running") == 0 || strcmp(job->state, "forming") == 0;
}

const char *job_state(const Seqsync__Admin__Job *job)
{
    if (job->stalled) {
        return "stalled";
    }
    return job->suspended ? "suspended" : job->state;
}

static void reason_cell(struct table *table, const Seqsync__Admin__Job *job)
{
    char time[32];

    if (job->stalled && job->part_of[0] == '\0') {
        table_cell(table, "stalled for %s: waits for %s",
                   text_duration(time, sizeof(time), job_ns(job->waits_seconds)), job->waits_for);
    } else if (job->part_of[0] != '\0' && job->reason[0] == '\0') {
        table_cell(table, "part of %s", job->part_of);
    } else if ((job->is_run || strcmp(job->state, "forming") == 0) && job->waits_for[0] != '\0') {
        table_cell(table, "waits for %s%s%s", job->waits_for, job->regroup_reason[0] ? "; " : "",
                   job->regroup_reason);
    } else if (strcmp(job->state, "running") == 0 && job->regroup_reason[0] != '\0') {
        table_cell(table, "re-formed: %s", job->regroup_reason);
    } else {
        table_cell(table, "%s", job->reason);
    }
}

static json_t *verdict_json(const Seqsync__Admin__Verdict *verdict)
{
    return verdict == NULL ? json_null()
                           : json_pack("{s:I, s:o, s:o}", "step", (json_int_t)verdict->step, "loss",
                                       text_json_number(verdict->loss), "gradient",
                                       text_json_number(verdict->gradient));
}

json_t *job_json(const Seqsync__Admin__Job *job)
{
    json_t *losses = json_array();
    for (size_t i = 0; i < job->n_losses; i++) {
        json_array_append_new(losses, text_json_number(job->losses[i]));
    }
    json_t *missing = json_array();
    for (size_t i = 0; i < job->n_missing_ranks; i++) {
        json_array_append_new(missing, json_integer(job->missing_ranks[i]));
    }
    char user[64];
    return json_pack(
        "{s:I, s:o, s:I, s:o, s:I, s:I, s:I, s:I, s:o, s:o, s:o, s:o, s:o, s:o, s:o, "
        "s:o, s:o, s:o, s:o, s:o, s:b, s:o, s:I, s:o, s:o, s:o, s:I, s:I, s:I, s:o, "
        "s:b, s:o, s:o}",
        "id", (json_int_t)job->id, "name", text_json(job->name), "generation",
        (json_int_t)job->generation, "state", text_json(job->state), "step", (json_int_t)job->step,
        "world_size", (json_int_t)job->world_size, "node_count", (json_int_t)job->node_count,
        "tokens", (json_int_t)job->tokens, "loss", text_json_number(job->loss), "losses", losses,
        "imbalance", text_json_number(job->imbalance), "step_seconds",
        text_json_number(job->step_seconds), "tokens_per_second",
        text_json_number(job->tokens_per_second), "keys", hidden_json(job->keys), "gradients",
        hidden_json(job->gradients), "collectives", hidden_json(job->collectives), "verdict",
        verdict_json(job->verdict), "waits_for", text_json(job->waits_for), "waits_seconds",
        text_json_number(job->waits_seconds), "reason", text_json(job->reason), "stalled",
        job->stalled, "missing_ranks", missing, "uid", (json_int_t)job->uid, "user",
        text_json(user_name(user, sizeof(user), job->uid)), "age_seconds",
        text_json_number(job->age_seconds), "slurm_job_name", text_json(job->slurm_job_name),
        "min_ranks", (json_int_t)job->min_ranks, "wanted_ranks", (json_int_t)job->wanted_ranks,
        "present_ranks", (json_int_t)job->present_ranks, "regroup_reason",
        text_json(job->regroup_reason), "suspended", job->suspended, "part_of",
        text_json(job->part_of), "run", runs_json(job));
}

enum table_mood job_mood(const Seqsync__Admin__Job *job)
{
    if (strcmp(job->state, "running") == 0) {
        return job->stalled ? TABLE_BAD : TABLE_GOOD;
    }
    return strcmp(job->state, "failed") == 0 ? TABLE_BAD : TABLE_PLAIN;
}

static json_t *jobs_json(const struct survey *survey)
{
    json_t *jobs = json_array();
    for (size_t i = 0; i < survey->job_count; i++) {
        json_t *job = job_json(survey->jobs[i].job);
        json_object_set_new(job, "admin", text_json(survey->jobs[i].admin));
        json_array_append_new(jobs, job);
    }
    json_t *unanswered = json_array();
    for (size_t i = 0; i < survey->unanswered_count; i++) {
        json_array_append_new(unanswered, text_json(survey->unanswered[i]));
    }
    return json_pack("{s:s, s:o, s:o}", "schema", "seqctl.jobs/1", "unanswered", unanswered, "jobs",
                     jobs);
}

static void jobs_row(struct table *table, const struct ctl *ctl, const Seqsync__Admin__Job *job)
{
    char text[128];
    size_t first = job->n_losses > JOBS_SPARK_CELLS ? job->n_losses - JOBS_SPARK_CELLS : 0;
    table_row(table);
    table_cell(table, "%s", job->name);
    table_cell(table, "%s", job_state(job));
    table_plain(table, "%s", job->state);
    table_mood(table, job_mood(job));
    table_cell(table, "%llu", (unsigned long long)job->step);
    if (job->min_ranks != 0) {
        table_cell(table, "%u/%u", job->present_ranks, job->wanted_ranks);
        table_plain(table, "%u", job->world_size);
    } else {
        table_cell(table, "%u", job->world_size);
    }
    table_cell(table, "%u", job->node_count);
    table_cell(table, "%llu", (unsigned long long)job->tokens);
    if (job->tokens_per_second > 0 && job->tokens_per_second < 1e18) {
        table_count(table, (int64_t)job->tokens_per_second);
    } else {
        table_cell(table, "-");
    }
    hidden_seconds(table, job->step_seconds);
    if (isfinite(job->loss)) {
        table_cell(table, "%.4g", job->loss);
    } else {
        table_cell(table, "-");
    }
    table_cell(
        table, "%s",
        text_sparkline(text, sizeof(text), job->losses + first, job->n_losses - first, ctl->ascii));
    for (size_t i = first; i < job->n_losses; i++) {
        table_plain(table, "%s%.4g", i > first ? " " : "", job->losses[i]);
    }
    if (job->imbalance > 0 && isfinite(job->imbalance)) {
        table_cell(table, "%.2f", job->imbalance);
    } else {
        table_cell(table, "-");
    }
    hidden_cells(table, job->keys);
    hidden_cells(table, job->gradients);
    hidden_cells(table, job->collectives);
    if (job->verdict) {
        table_cell(table, "%.1e", job->verdict->loss);
        table_cell(table, "%.1e", job->verdict->gradient);
    } else {
        table_cell(table, "-");
        table_cell(table, "-");
    }
    table_cell(table, "%llu", (unsigned long long)job->generation);
    reason_cell(table, job);
    table_cell(table, "%s", user_name(text, sizeof(text), job->uid));
    table_duration(table, job_ns(job->age_seconds));
    table_cell(table, "%s", job->slurm_job_name[0] != '\0' ? job->slurm_job_name : "-");
    runs_cells(table, job);
    reason_cell(table, job);
}

static int jobs_print(const struct ctl *ctl, const struct survey *survey, struct error *error)
{
    struct table_column shown[sizeof(columns) / sizeof(columns[0])];
    memcpy(shown, columns, sizeof(columns));
    struct table *table = table_new(shown, sizeof(columns) / sizeof(columns[0]));

    table_limit(table, JOBS_WIDTH);
    for (size_t i = 0; i < survey->job_count; i++) {
        const Seqsync__Admin__Job *job = survey->jobs[i].job;
        if (job->min_ranks != 0) {
            shown[JOBS_GENERATION_COLUMN].flags &= ~TABLE_WIDE;
        }
        for (size_t k = 0; k < JOBS_RUN_COLUMNS && job->is_run; k++) {
            shown[JOBS_RUN_COLUMN + k].flags &= ~TABLE_WIDE;
        }
        if (ctl->format != CTL_TABLE || job->part_of[0] == '\0') {
            jobs_row(table, ctl, job);
        }
    }
    const int status = table_print(table, ctl, error);
    table_free(table);
    return status;
}

int jobs_run(struct ctl *ctl, struct error *error)
{
    struct survey survey;
    int status = survey_init(&survey, ctl, error);

    if (status == EX_OK && ctl->json) {
        status = show_json(ctl, jobs_json(&survey), error);
    } else if (status == EX_OK && !ctl->quiet) {
        status = jobs_print(ctl, &survey, error);
    }
    survey_deinit(&survey);
    return status;
}
