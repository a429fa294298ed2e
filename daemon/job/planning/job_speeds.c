/* How long the ranks of a job take: measured at each commit, predicted for each plan. */
#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/job/planning/planning.h"

#include <assert.h>
#include <string.h>

/*
 * Query-key pairs that the work outside attention of one token is worth, by what was registered: a
 * parameter takes two operations for a token, a pair four for each element of a query head;
 * backward takes twice and two and a half times as many. Pairs are counted in layers of
 * self-attention, see pairs_of(). Steps of different shapes correct it.
 */
static double registered_token_work(const struct job *job)
{
    double parameters = 0, elements = 0;

    for (uint32_t i = 0; i < job->schema.bucket_count; i++) {
        parameters += (double)job->buckets[i].elements;
    }
    for (uint32_t i = 0; i < job->schema.exchange_count; i++) {
        const struct seqsync_exchange_shape *exchange = &job->exchanges[i];
        const double heads = exchange->heads > 0 ? exchange->heads : (double)exchange->heads_kv;
        elements += seqsync_space_is_tokens(exchange->space) ? heads * exchange->head_dim : 0;
    }
    const double work = elements > 0 ? 3 * 2 * parameters / (3.5 * 4 * elements) : 0;
    return work < PLAN_TOKEN_WORK_MAX ? work : PLAN_TOKEN_WORK_MAX;
}

int job_speeds_init(struct job *job)
{
    const double token_work = registered_token_work(job);
    const int r = speeds_init(&job->speeds, job->world_size, token_work);

    job->token_work = (int64_t)token_work;
    job->forecast.compute_ns = vec_new(job->world_size, sizeof(double));
    job->last_forecast.compute_ns = vec_new(job->world_size, sizeof(double));
    if (r < 0 || job->forecast.compute_ns == NULL || job->last_forecast.compute_ns == NULL) {
        return err_origin(-ENOMEM);
    }
    return 0;
}

void job_speeds_follow_schema(struct job *job)
{
    job->speeds.token_work = registered_token_work(job);
    job->speeds.plan_token_work = job->token_work = (int64_t)job->speeds.token_work;
}

void job_speeds_deinit(struct job *job)
{
    speeds_deinit(&job->speeds);
    free(job->forecast.compute_ns);
    free(job->last_forecast.compute_ns);
}

/* Query-key pairs of a rank in a layer of self-attention, in the mean over these; cross-attention
 * is added as often as there are layers of it for each. */
static int64_t pairs_of(const struct job *job, uint32_t rank)
{
    double layers = 0, pairs = 0;

    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        const uint32_t space = job->exchanges[e].space;
        layers += space != SEQSYNC_SPACE_CONTEXT;
        pairs +=
            job->by_heads[e] ? job->heads_pairs : (double)job->plan->spaces[space].parts[rank].area;
    }
    return layers > 0 ? (int64_t)(pairs / layers)
                      : job->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].area;
}

static int64_t tokens_of(const struct plan *plan, uint32_t rank)
{
    return plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].rows;
}

/* What all ranks have to do in the step. */
static void describe_work(const struct job *job, struct speeds_sample *ret)
{
    assert(job->plan != NULL);
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        ret[rank] = (struct speeds_sample){.pairs = pairs_of(job, rank),
                                           .tokens = tokens_of(job->plan, rank)};
    }
}

void job_predict(struct job *job)
{
    struct speeds_sample work[SEQSYNC_RANKS_MAX];

    describe_work(job, work);
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        job->forecast.compute_ns[rank] =
            speeds_predict(&job->speeds, rank, work[rank].pairs, work[rank].tokens);
    }
    job->forecast.step_ns = forecast_step(&job->beside, &job->speeds, work);
}

void job_step_end(struct job *job, const struct rank_report *reports, uint64_t step_ns)
{
    struct speeds_sample samples[SEQSYNC_RANKS_MAX];
    const struct job_forecast last = job->last_forecast;

    describe_work(job, samples);
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        samples[rank].compute_ns = reports[rank].compute_ns;
    }
    job->last_forecast = job->forecast;
    job->forecast = last;
    speeds_observe(&job->speeds, samples, reports[0].used);
    forecast_observe(&job->beside, &job->speeds, samples, step_ns);
    job_machine_observe(job);
    job_links_observe(job, reports);
}
