#include "client/ctl/query/runs.h"

#include "client/ctl/common/text.h"

static const struct table_column columns[] = {
    {"RANK", TABLE_RIGHT},  {"GROUP", TABLE_RIGHT},  {"HOST", 0},
    {"NODE", TABLE_WIDE},   {"STEP", TABLE_RIGHT},   {"TOKENS", TABLE_RIGHT},
    {"SPLIT", TABLE_RIGHT}, {"SUMMED", TABLE_RIGHT}, {"PEAK", TABLE_RIGHT},
    {"SHARD", TABLE_RIGHT}, {"PLAN", TABLE_TRUNC},
};

static const char legend[] =
    "\n"
    " TOKENS  of its own batches, last step    SPLIT  share of its batches that were split\n"
    " SUMMED  gradients summed by the daemon   SHARD  its tokens of the last split batch\n";

static double share(uint64_t part, uint64_t all)
{
    return all > 0 ? (double)part / (double)all : 0;
}

static json_t *rank_json(const Seqsync__Admin__RunRank *rank)
{
    return json_pack("{s:I, s:I, s:o, s:o, s:I, s:I, s:I, s:I, s:I, s:I, s:I, s:o}", "rank",
                     (json_int_t)rank->rank, "group", (json_int_t)rank->group, "host",
                     text_json(rank->host), "node_name", text_json(rank->node_name), "step",
                     (json_int_t)rank->step, "tokens", (json_int_t)rank->tokens, "batches",
                     (json_int_t)rank->batches, "split_batches", (json_int_t)rank->split_batches,
                     "summed_bytes", (json_int_t)rank->summed_bytes, "peak_bytes",
                     (json_int_t)rank->peak_bytes, "shard_tokens", (json_int_t)rank->shard_tokens,
                     "strategy", text_json(rank->strategy));
}

json_t *runs_json(const Seqsync__Admin__Job *job)
{
    if (!job->is_run) {
        return json_null();
    }
    json_t *ranks = json_array();
    for (size_t i = 0; i < job->n_ranks; i++) {
        json_array_append_new(ranks, rank_json(job->ranks[i]));
    }
    return json_pack("{s:I, s:I, s:I, s:I, s:I, s:o}", "batches", (json_int_t)job->batches,
                     "split_batches", (json_int_t)job->split_batches, "summed_bytes",
                     (json_int_t)job->summed_bytes, "sent_bytes", (json_int_t)job->sent_bytes,
                     "peak_bytes", (json_int_t)job->peak_bytes, "ranks", ranks);
}

void runs_cells(struct table *table, const Seqsync__Admin__Job *job)
{
    if (job->is_run) {
        table_percent(table, share(job->split_batches, job->batches));
        table_bytes(table, job->summed_bytes);
        table_bytes(table, job->peak_bytes);
    } else {
        table_cell(table, "-");
        table_cell(table, "-");
        table_cell(table, "-");
    }
}

const char *runs_summary(char *out, size_t size, const Seqsync__Admin__Job *job)
{
    char rate[32], summed[32], peak[32];

    snprintf(out, size, "%s tokens/s   %.0f%% of batches split   summed %s   peak %s",
             job->tokens_per_second > 0 ? text_count(rate, sizeof(rate), job->tokens_per_second)
                                        : "-",
             100 * share(job->split_batches, job->batches),
             text_bytes(summed, sizeof(summed), job->summed_bytes),
             text_bytes(peak, sizeof(peak), job->peak_bytes));
    return out;
}

const char *runs_sent(char *out, size_t size, const Seqsync__Admin__Job *job)
{
    char sent[32];

    snprintf(out, size, "this node has sent %s to others for these sums",
             text_bytes(sent, sizeof(sent), job->sent_bytes));
    return out;
}

int runs_print(const struct ctl *ctl, const Seqsync__Admin__Job *job, struct error *error)
{
    struct table *table = table_new(columns, sizeof(columns) / sizeof(columns[0]));

    for (size_t i = 0; i < job->n_ranks; i++) {
        const Seqsync__Admin__RunRank *rank = job->ranks[i];
        table_row(table);
        table_cell(table, "%u", rank->rank);
        table_cell(table, "%u", rank->group);
        table_cell(table, "%s", rank->host);
        table_cell(table, "%s", rank->node_name);
        table_cell(table, "%llu", (unsigned long long)rank->step);
        table_cell(table, "%llu", (unsigned long long)rank->tokens);
        table_percent(table, share(rank->split_batches, rank->batches));
        table_bytes(table, rank->summed_bytes);
        table_bytes(table, rank->peak_bytes);
        table_cell(table, "%lld", (long long)rank->shard_tokens);
        table_cell(table, "%s", rank->strategy[0] != '\0' ? rank->strategy : "-");
    }
    const int status = table_print(table, ctl, error);
    table_free(table);
    if (status == EX_OK && ctl->format == CTL_TABLE && !ctl->no_headers) {
        fputs(legend, ctl->out);
    }
    return status;
}
