#include "proto/metrics.h"

#include "proto/validate.h"
#include "proto/wire.h"

#include <math.h>
#include <string.h>

const Seqsync__Admin__Question metrics_questions[METRICS_QUESTIONS] = {
    SEQSYNC__ADMIN__QUESTION__QUESTION_STATUS, SEQSYNC__ADMIN__QUESTION__QUESTION_NODES,
    SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS};

#define LABELS(...) ((const char *const[]){__VA_ARGS__, NULL})
#define COUNT(array) (sizeof(array) / sizeof((array)[0]))

struct metric {
    const char *name; /* without "seqsync_"; a counter ends in "_total" */
    const char *help;
    double value; /* NaN = unknown: no sample */
};

static void write_header(FILE *out, const char *name, const char *help)
{
    (void)fprintf(out, "# HELP seqsync_%s %s\n# TYPE seqsync_%s %s\n", name, help, name,
                  strstr(name, "_total") != NULL ? "counter" : "gauge");
}

/* One byte of invalid UTF-8 would make Prometheus reject the whole scrape. */
static void write_label_value(FILE *out, const char *text)
{
    const bool valid = validate_text(text, WIRE_TEXT_MAX);

    for (const unsigned char *c = (const unsigned char *)text; *c != '\0'; c++) {
        if (*c == '"' || *c == '\\') {
            (void)fputc('\\', out);
        }
        (void)fputc(valid || (*c >= ' ' && *c <= '~') ? *c : '?', out);
    }
}

/* @labels: name, value, ..., NULL; or NULL. */
static void write_sample(FILE *out, const char *name, const char *const *labels, double value)
{
    (void)fprintf(out, "seqsync_%s", name);
    for (size_t i = 0; labels != NULL && labels[i] != NULL; i += 2) {
        (void)fprintf(out, "%c%s=\"", i == 0 ? '{' : ',', labels[i]);
        write_label_value(out, labels[i + 1]);
        (void)fputs(labels[i + 2] != NULL ? "\"" : "\"}", out);
    }
    (void)fprintf(out, " %.15g\n", value);
}

/* For the metrics that each peer or job has: the header if @labels is NULL, else the sample. */
static void write_part(FILE *out, const struct metric *metric, const char *const *labels)
{
    if (labels == NULL) {
        write_header(out, metric->name, metric->help);
    } else if (!isnan(metric->value)) {
        write_sample(out, metric->name, labels, metric->value);
    }
}

static double if_known(double value)
{
    return value > 0 ? value : NAN;
}

static void write_status(FILE *out, const Seqsync__Admin__Status *status)
{
    const int degraded = strcmp(status->health, "warn") == 0 ? 1 : 2;
    const struct metric metrics[] = {
        {"health", "Exit status of seqctl status: 0 healthy, 1 degraded, 2 critical.",
         strcmp(status->health, "ok") == 0 ? 0 : degraded},
        {"uptime_seconds", "Time since the daemon started.", (double)status->uptime_ns * 1e-9},
        {"workers", "Workers connected to this daemon.", status->workers},
        {"arena_used_bytes", "Shared memory in use by jobs.", (double)status->arena_bytes},
        {"arena_limit_bytes", "Limit of shared memory.", (double)status->arena_limit_bytes},
        {"sent_bytes_total", "Tensor data sent to peers.", (double)status->bulk_sent_bytes},
        {"received_bytes_total", "Tensor data received from peers.",
         (double)status->bulk_received_bytes},
        {"reduced_bytes_total", "Data reduced by this daemon.", (double)status->reduced_bytes},
        {"checksum_errors_total", "Messages that arrived damaged.",
         (double)status->checksum_errors},
        {"rejected_frames_total", "Invalid messages from peers and workers.",
         (double)status->rejected_frames},
        {"resent_frames_total", "Data frames sent again.", (double)status->resent_frames},
    };

    write_header(out, "build_info", "Name of the node and version of its daemon.");
    write_sample(out, "build_info", LABELS("node", status->node, "version", status->version), 1);
    for (size_t i = 0; i < COUNT(metrics); i++) {
        write_header(out, metrics[i].name, metrics[i].help);
        write_sample(out, metrics[i].name, NULL, metrics[i].value);
    }
    for (size_t i = 0; i < status->n_problems; i++) {
        if (strncmp(status->problems[i], "ETCD_FULL ", strlen("ETCD_FULL ")) == 0) {
            write_header(out, "etcd_full", "1 while etcd refuses writes for lack of space.");
            write_sample(out, "etcd_full",
                         LABELS("message", status->problems[i] + strlen("ETCD_FULL ")), 1);
        }
    }
    write_header(out, "jobs", "Jobs known to this daemon, by state.");
    write_sample(out, "jobs", LABELS("state", "running"), status->jobs_running);
    write_sample(out, "jobs", LABELS("state", "forming"), status->jobs_forming);
}

/* Sets *ret to a peer's metric number @index; false if there is no such metric. */
static bool peer_metric(const Seqsync__Admin__Node *node, size_t index, struct metric *ret)
{
    const bool up = strcmp(node->state, "up") == 0;
    const struct metric metrics[] = {
        {"peer_up", "Whether the peer answers on its control port.", up},
        {"peer_data_reachable", "Whether the data ports of a peer that is up can be reached.",
         up ? (double)(node->data_problem[0] == '\0') : NAN},
        {"peer_rtt_seconds", "Round-trip time to the peer.",
         up ? if_known((double)node->rtt_ns * 1e-9) : NAN},
    };

    *ret = metrics[index % COUNT(metrics)];
    return index < COUNT(metrics);
}

static void write_peers(FILE *out, const Seqsync__Admin__Answer *answer)
{
    struct metric metric;

    for (size_t m = 0; answer->n_nodes > 1 && peer_metric(answer->nodes[0], m, &metric); m++) {
        write_part(out, &metric, NULL);
        for (size_t i = 0; i < answer->n_nodes; i++) {
            if (!answer->nodes[i]->self && peer_metric(answer->nodes[i], m, &metric)) {
                write_part(out, &metric, LABELS("peer", answer->nodes[i]->name));
            }
        }
    }
}

static double only_if(bool applies, double value)
{
    return applies ? value : NAN;
}

const Seqsync__Admin__Job *metrics_run_of(const Seqsync__Admin__Answer *answer,
                                          const Seqsync__Admin__Job *job)
{
    const bool is_part = job->part_of[0] != '\0' && strcmp(job->state, "running") == 0;

    for (size_t i = 0; is_part && i < answer->n_jobs; i++) {
        if (answer->jobs[i]->is_run && strcmp(answer->jobs[i]->name, job->part_of) == 0) {
            return answer->jobs[i];
        }
    }
    return job;
}

/* As peer_metric(), for a running job. A part's own steps are turns, so it shows its run's. */
static bool job_metric(const Seqsync__Admin__Answer *answer, const Seqsync__Admin__Job *job,
                       size_t index, struct metric *ret)
{
    const Seqsync__Admin__Job *run = metrics_run_of(answer, job);
    const struct metric metrics[] = {
        {"job_stalled", "Whether the job has made no progress for far longer than a usual step.",
         run->stalled},
        {"job_suspended", "Whether all ranks of the job are stopped.", run->suspended},
        {"job_age_seconds", "Time since this daemon first heard of the job.", job->age_seconds},
        {"job_ranks", "World size.", job->world_size},
        {"job_step", "Last committed step, or the optimizer steps of a run.", (double)run->step},
        {"job_step_seconds", "Duration of the last step.", if_known(run->step_seconds)},
        {"job_tokens_per_second", "Throughput of the last step.", if_known(run->tokens_per_second)},
        {"job_imbalance_ratio", "Longest over mean compute time of the ranks in the last step.",
         if_known(job->imbalance)},
        {"job_loss", "Last reported loss.", job->loss},
        {"job_batches_total", "Training batches of all ranks of a run.",
         only_if(job->is_run, (double)job->batches)},
        {"job_split_batches_total", "Training batches of a run that were split.",
         only_if(job->is_run, (double)job->split_batches)},
        {"job_summed_bytes_total", "Gradients of one rank of a run that the daemons have summed.",
         only_if(job->is_run, (double)job->summed_bytes)},
        {"job_sent_bytes_total", "Data that this node has sent to others for the sums of a run.",
         only_if(job->is_run, (double)job->sent_bytes)},
    };

    *ret = metrics[index % COUNT(metrics)];
    return index < COUNT(metrics);
}

/* The daemon lists running jobs first and ended ones last, the latest first. Only the first job of
 * a name is exported, so that no series appears twice. */
static bool job_is_first(const Seqsync__Admin__Answer *answer, size_t index)
{
    for (size_t i = 0; i < index; i++) {
        if (strcmp(answer->jobs[i]->name, answer->jobs[index]->name) == 0) {
            return false;
        }
    }
    return true;
}

/* The label is job_name because Prometheus sets "job" itself. */
static void write_jobs(FILE *out, const Seqsync__Admin__Answer *answer)
{
    struct metric metric;
    char uid[16];

    write_header(out, "job_info", "State and owner of the latest job of each name.");
    for (size_t i = 0; i < answer->n_jobs; i++) {
        const Seqsync__Admin__Job *job = answer->jobs[i];
        (void)snprintf(uid, sizeof(uid), "%u", job->uid);
        if (job_is_first(answer, i)) {
            write_sample(out, "job_info",
                         LABELS("job_name", job->name, "state", job->state, "uid", uid,
                                "slurm_job_name", job->slurm_job_name),
                         1);
        }
    }
    for (size_t m = 0; job_metric(answer, answer->jobs[0], m, &metric); m++) {
        write_part(out, &metric, NULL);
        for (size_t i = 0; i < answer->n_jobs; i++) {
            const Seqsync__Admin__Job *job = answer->jobs[i];
            if (strcmp(job->state, "running") == 0 && job_is_first(answer, i) &&
                job_metric(answer, job, m, &metric)) {
                write_part(out, &metric, LABELS("job_name", job->name));
            }
        }
    }
}

static void write_ranks(FILE *out, const Seqsync__Admin__Answer *answer)
{
    static const char name[] = "job_peak_memory_bytes";
    char number[16];

    write_header(out, name, "Peak memory of a rank of a run: allocated on its GPU, or resident.");
    for (size_t i = 0; i < answer->n_jobs; i++) {
        const Seqsync__Admin__Job *job = answer->jobs[i];
        for (size_t k = 0; k < job->n_ranks; k++) {
            const Seqsync__Admin__RunRank *rank = job->ranks[k];
            (void)snprintf(number, sizeof(number), "%u", rank->rank);
            write_sample(out, name,
                         LABELS("job_name", job->name, "rank", number, "host", rank->host),
                         (double)rank->peak_bytes);
        }
    }
}

void metrics_write(FILE *out, const Seqsync__Admin__Answer *answer)
{
    if (answer->status != NULL) {
        write_status(out, answer->status);
    }
    write_peers(out, answer);
    if (answer->n_jobs > 0) {
        write_jobs(out, answer);
        write_ranks(out, answer);
    }
}
