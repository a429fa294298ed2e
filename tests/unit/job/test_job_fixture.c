#include "tests/unit/job/test_job_fixture.h"
#include "daemon/job/job_life.h"
#include "daemon/job/planning/planning.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdio.h>
#include <string.h>

static void answer_keep(struct job_answer *answer, uint64_t step, int32_t code, const char *error)
{
    answer->count++;
    answer->step = step;
    answer->code = code;
    snprintf(answer->error, sizeof(answer->error), "%s", error != NULL ? error : "");
}

static void on_admitted(void *ctx, struct job *job, int32_t code, const char *error)
{
    struct job_fixture *fixture = ctx;

    (void)job;
    answer_keep(&fixture->admitted, 0, code, error);
}

static void on_planned(void *ctx, struct job *job, uint64_t step, int32_t code, const char *error)
{
    struct job_fixture *fixture = ctx;

    (void)job;
    answer_keep(&fixture->planned, step, code, error);
}

static void on_summed(void *ctx, struct job *job, const struct sum_order *order, uint64_t begun_ns,
                      bool nonfinite, int32_t rank)
{
    (void)ctx, (void)job, (void)order, (void)begun_ns, (void)nonfinite, (void)rank;
}

static void on_broken(void *ctx, struct job *job, int32_t code, const char *text)
{
    (void)ctx, (void)job, (void)code, (void)text;
}

static void on_gone(void *ctx, struct job *job)
{
    struct job_fixture *fixture = ctx;

    fixture->job = fixture->job == job ? NULL : fixture->job;
}

static void on_arrival(void *ctx, const struct bulk_arrival *arrival)
{
    (void)ctx, (void)arrival;
}

static void on_bulk_broken(void *ctx, uint64_t job, uint32_t node, int32_t code, const char *text)
{
    (void)ctx, (void)job, (void)node, (void)code, (void)text;
}

void job_fixture_open(struct job_fixture *fixture, uint64_t limit_bytes)
{
    char text[256];
    struct bulk_config bulk = {.loop = &fixture->loop,
                               .node_count = 1,
                               .stripes = 1,
                               .ops = {.on_arrival = on_arrival, .on_broken = on_bulk_broken},
                               .ctx = fixture};

    memset(fixture, 0, sizeof(*fixture));
    assert_int_equal(uv_loop_init(&fixture->loop), 0);
    assert_int_equal(lanes_new(&fixture->loop, 1, &fixture->lanes), 0);
    assert_int_equal(bulk_open(&bulk, &fixture->bulk, text, sizeof(text)), 0);
    quota_init(&fixture->quota, limit_bytes, limit_bytes);
    fixture->host = (struct job_host){.lanes = fixture->lanes,
                                      .bulk = fixture->bulk,
                                      .quota = &fixture->quota,
                                      .ops = {.on_admitted = on_admitted,
                                              .on_planned = on_planned,
                                              .on_summed = on_summed,
                                              .on_broken = on_broken,
                                              .on_gone = on_gone},
                                      .ctx = fixture};
}

void job_fixture_close(struct job_fixture *fixture)
{
    if (fixture->job != NULL) {
        job_fixture_end(fixture);
    }
    lanes_close(fixture->lanes);
    bulk_close(fixture->bulk);
    bulk_free(fixture->bulk);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(uv_loop_close(&fixture->loop), 0);
    quota_deinit(&fixture->quota);
}

static const struct seqsync_exchange_shape exchanges[] = {
    {.space = SEQSYNC_SPACE_TOKENS, .heads_kv = 2, .head_dim = 16},
    {.space = SEQSYNC_SPACE_TOKENS, .heads_kv = 1, .head_dim = 8, .forward_only = 1}};
static const struct seqsync_bucket_shape buckets[] = {{.elements = 1000, .role = SEQSYNC_PARTIAL},
                                                      {.elements = 17, .role = SEQSYNC_REPLICATED}};

int job_fixture_new(struct job_fixture *fixture, uint32_t nodes)
{
    struct entry entry = {.kind = ENTRY_JOB_FORMED, .index = 1, .job = 7, .generation = 1};

    entry.formed.world_size = JOB_LOCAL_RANKS + nodes - 1;
    entry.formed.rank_nodes[JOB_LOCAL_RANKS] = 1;
    const int r = job_new(&fixture->host, &entry, nodes, &fixture->job);
    if (r < 0) {
        return r;
    }
    const struct arena_schema schema = {.exchanges = exchanges,
                                        .buckets = buckets,
                                        .exchange_count = 2,
                                        .bucket_count = 2,
                                        .world_size = entry.formed.world_size,
                                        .local_count = JOB_LOCAL_RANKS};
    fixture->job->uid = 1000;
    job_set_schema(fixture->job, &schema);
    return 0;
}

static bool run_until_answered(struct job_fixture *fixture, const struct job_answer *answer,
                               uint32_t count)
{
    while (answer->count == count) {
        assert_true(lanes_pending(fixture->lanes) > 0);
        uv_run(&fixture->loop, UV_RUN_ONCE);
    }
    assert_int_equal(answer->count, count + 1);
    return answer->error[0] == '\0';
}

bool job_fixture_admit(struct job_fixture *fixture)
{
    const uint32_t count = fixture->admitted.count;

    job_admit(fixture->job);
    return run_until_answered(fixture, &fixture->admitted, count);
}

static const char *set_batch(struct job *job, int64_t tokens, uint32_t sequence_count)
{
    struct seqsync_sequence sequences[JOB_SEQUENCES_MAX];
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = sequence_count,
                                        .context_role = SEQSYNC_SHARDED};
    static uint8_t bytes[BATCH_BYTES_MAX];

    assert_true(sequence_count <= JOB_SEQUENCES_MAX);
    for (uint32_t i = 0; i < sequence_count; i++) {
        sequences[i] = (struct seqsync_sequence){.tokens = tokens / sequence_count,
                                                 .mask = SEQSYNC_MASK_CAUSAL};
    }
    return job_set_batch(job, bytes, batch_encode(&batch, bytes));
}

/* As ranks are sent them when the step begins. */
static bool make_parts(struct job_fixture *fixture)
{
    struct job_answer *answer = &fixture->planned;

    for (uint32_t i = 0; i < JOB_LOCAL_RANKS && answer->code == 0; i++) {
        size_t bytes;
        answer->code = job_part(fixture->job, i, &bytes);
    }
    if (answer->code != 0) {
        snprintf(answer->error, sizeof(answer->error), "%s", fixture->job->error);
    }
    return answer->code == 0;
}

bool job_fixture_plan(struct job_fixture *fixture, uint64_t step, int64_t tokens)
{
    return job_fixture_plan_many(fixture, step, tokens, 1);
}

bool job_fixture_plan_many(struct job_fixture *fixture, uint64_t step, int64_t tokens,
                           uint32_t sequence_count)
{
    const uint32_t count = fixture->planned.count;

    const char *why = set_batch(fixture->job, tokens, sequence_count);
    if (why != NULL) {
        assert_ptr_equal(why, batch_no_memory);
        fixture->planned.code = SEQSYNC_ERR_NO_MEMORY;
        snprintf(fixture->planned.error, sizeof(fixture->planned.error), "%s", why);
        return false;
    }
    job_plan(fixture->job, step);
    return run_until_answered(fixture, &fixture->planned, count) && make_parts(fixture);
}

void job_fixture_plan_start(struct job_fixture *fixture, uint64_t step, int64_t tokens)
{
    assert_null(set_batch(fixture->job, tokens, 1));
    job_plan(fixture->job, step);
    while (lanes_pending(fixture->lanes) > 0) {
        uv_run(&fixture->loop, UV_RUN_ONCE);
    }
}

void job_fixture_end(struct job_fixture *fixture)
{
    job_end(fixture->job, false);
    job_fixture_wait_gone(fixture);
}

void job_fixture_wait_gone(struct job_fixture *fixture)
{
    while (fixture->job != NULL) {
        assert_true(lanes_pending(fixture->lanes) > 0);
        uv_run(&fixture->loop, UV_RUN_ONCE);
    }
}

void job_fixture_start(struct job_fixture *fixture, uint64_t limit_bytes, uint32_t nodes)
{
    job_fixture_open(fixture, limit_bytes);
    assert_int_equal(job_fixture_new(fixture, nodes), 0);
    assert_true(job_fixture_admit(fixture));
}
