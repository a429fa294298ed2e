/*
 * Which plan a step gets: one that was made before, one that was made ahead, one that fits all
 * nodes, one that follows the ranks' speeds.
 */
#include "daemon/job/planning/planning.h"
#include "daemon/plan/cost/heads.h"
#include "daemon/plan/explain.h"
#include "daemon/plan/planner.h"
#include "tests/unit/job/test_job_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <math.h>
#include <seqsync/status.h>
#include <string.h>

#define SHORT 1000
#define LONG 1900
#define DOCUMENT 2000

static uint32_t priced, progressed; /* calls */

struct heads_price __real_heads_price(const struct plan *plan, const struct plan_input *input,
                                      const struct plan_model *model);
struct heads_price __wrap_heads_price(const struct plan *plan, const struct plan_input *input,
                                      const struct plan_model *model);
void __wrap_lanes_progress(void);

struct heads_price __wrap_heads_price(const struct plan *plan, const struct plan_input *input,
                                      const struct plan_model *model)
{
    priced++;
    return __real_heads_price(plan, input, model);
}

void __wrap_lanes_progress(void)
{
    progressed++;
}

/* The fixture's batch of one sequence, as a worker would announce it. */
static size_t encode_batch(int64_t tokens, uint64_t seed, uint8_t *ret_bytes)
{
    const struct seqsync_sequence sequence = {.tokens = tokens, .mask = SEQSYNC_MASK_CAUSAL};
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = &sequence,
                                        .sequence_count = 1,
                                        .context_role = SEQSYNC_SHARDED,
                                        .seed = seed};

    return batch_encode(&batch, ret_bytes);
}

static void run_lanes(struct job_fixture *f)
{
    while (lanes_pending(f->lanes) > 0) {
        uv_run(&f->loop, UV_RUN_ONCE);
    }
}

static void a_batch_that_comes_again_is_not_planned_again(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    assert_true(job_fixture_plan(&f, 1, LONG));
    const struct plan *first = f.job->plan;
    assert_true(job_fixture_plan(&f, 2, SHORT));
    const struct plan *second = f.job->plan;
    assert_true(job_fixture_plan(&f, 3, LONG));
    assert_ptr_equal(f.job->plan, first);
    assert_true(job_fixture_plan(&f, 4, SHORT));
    assert_ptr_equal(f.job->plan, second);
    /* Many others push them out; what is charged stays what is kept, or closing would fail. */
    for (uint64_t step = 5; step < 5 + 2 * JOB_KEPT_PLANS; step++) {
        assert_true(job_fixture_plan(&f, step, (int64_t)(100 + step)));
    }
    job_fixture_close(&f);
}

static void a_kept_plan_gives_way_to_a_step(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    assert_true(job_fixture_plan(&f, 1, LONG));
    const uint64_t needs = f.quota.used_bytes;
    job_fixture_close(&f);

    job_fixture_start(&f, UINT64_MAX, 1);
    assert_true(job_fixture_plan(&f, 1, SHORT));
    assert_true(job_fixture_plan(&f, 2, SHORT / 2));
    assert_true(f.job->kept_plans.bytes > 0);
    f.quota.limit_bytes = needs;
    assert_true(job_fixture_plan(&f, 3, LONG));
    assert_int_equal(f.job->kept_plans.bytes, 0);
    job_fixture_close(&f);
}

static void an_announced_batch_is_planned_before_its_step(void **state)
{
    static uint8_t bytes[BATCH_BYTES_MAX];
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    assert_true(job_fixture_plan(&f, 1, SHORT));

    /* Both local ranks say it, and say it again. */
    for (int i = 0; i < 3; i++) {
        assert_null(job_announce(f.job, bytes, encode_batch(LONG, 5, bytes)));
        assert_int_equal(lanes_pending(f.lanes), 1);
    }
    run_lanes(&f);
    assert_null(job_announce(f.job, bytes, encode_batch(LONG, 5, bytes)));
    assert_int_equal(lanes_pending(f.lanes), 0);
    const uint64_t kept = f.job->kept_plans.bytes;
    assert_true(kept > 0);
    assert_int_equal(f.planned.count, 1);
    assert_true(job_fixture_plan(&f, 2, LONG));
    assert_int_equal(explain_bytes(f.job->plan), kept);

    /* The step comes while its plan is being made: that one is taken, and answered once. */
    assert_null(job_announce(f.job, bytes, encode_batch(LONG + 1, 6, bytes)));
    const struct plan_job *ahead = f.job->ahead;
    assert_non_null(ahead);
    assert_true(job_fixture_plan(&f, 3, LONG + 1));
    assert_null(f.job->ahead);
    assert_int_equal(f.job->plan->spaces[SEQSYNC_SPACE_TOKENS].total, LONG + 1);

    assert_non_null(job_announce(f.job, bytes, 3));
    /* A job may end meanwhile. */
    assert_null(job_announce(f.job, bytes, encode_batch(LONG + 2, 6, bytes)));
    job_fixture_close(&f);
}

/* Documents that nobody shares, so that memory follows the tokens that a rank holds. */
static void set_documents(struct job *job, uint32_t placement)
{
    struct seqsync_sequence sequences[60];
    static uint8_t bytes[BATCH_BYTES_MAX];
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = 60,
                                        .placement = placement,
                                        .context_role = SEQSYNC_SHARDED};

    for (uint32_t i = 0; i < 60; i++) {
        sequences[i] = (struct seqsync_sequence){.tokens = DOCUMENT, .mask = SEQSYNC_MASK_FULL};
    }
    assert_null(job_set_batch(job, bytes, batch_encode(&batch, bytes)));
}

/* Two ranks are on a node with less memory than a third of the batch each takes. */
static void a_node_with_less_memory_holds_less(void **state)
{
    struct job_fixture f;
    uint64_t budgets[3];

    (void)state;
    for (int tight = 0; tight <= 1; tight++) {
        job_fixture_start(&f, UINT64_MAX, 2);
        set_documents(f.job, SEQSYNC_PLACE_AUTO);
        if (tight != 0) {
            f.quota.limit_bytes = f.quota.user_limit_bytes = f.job->charged_bytes + budgets[0];
            assert_int_equal(job_step_bytes(f.job), budgets[0]);
            job_set_budgets(f.job, budgets);
        }
        const uint64_t admitted = f.quota.used_bytes;
        job_plan(f.job, 1);
        run_lanes(&f);
        assert_int_equal(f.planned.count, 1);
        assert_string_equal(f.planned.error, "");
        const struct plan_part *parts = f.job->plan->spaces[SEQSYNC_SPACE_TOKENS].parts;
        assert_int_equal(parts[0].rows + parts[1].rows + parts[2].rows, 60 * DOCUMENT);
        if (tight != 0) {
            assert_true(parts[0].rows + parts[1].rows < 60 * DOCUMENT * 55 / 100);
        } else {
            assert_true(parts[0].rows + parts[1].rows > 60 * DOCUMENT * 60 / 100);
            budgets[0] = budgets[1] = (f.quota.used_bytes - admitted) * 8 / 10;
            budgets[2] = UINT64_C(1) << 40;
        }
        job_fixture_close(&f);
    }
    /* What was asked for is not changed: it is refused. */
    job_fixture_start(&f, UINT64_MAX, 2);
    f.quota.limit_bytes = f.job->charged_bytes + budgets[0];
    job_set_budgets(f.job, budgets);
    set_documents(f.job, SEQSYNC_PLACE_CONTIGUOUS);
    job_plan(f.job, 1);
    run_lanes(&f);
    assert_int_equal(f.planned.code, SEQSYNC_ERR_NO_CAPACITY);
    assert_non_null(strstr(f.planned.error, " tokens about "));
    job_fixture_close(&f);
}

/* A plan of many tiles, of which each rank's part is megabytes, and then one of few. */
static void set_frames(struct job *job, int64_t frames)
{
    const struct seqsync_sequence sequence = {
        .tokens = 2 * frames, .mask = SEQSYNC_MASK_SPATIAL, .block_tokens = 2};
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = &sequence,
                                        .sequence_count = 1,
                                        .context_role = SEQSYNC_SHARDED};
    static uint8_t bytes[BATCH_BYTES_MAX];

    assert_null(job_set_batch(job, bytes, batch_encode(&batch, bytes)));
}

/* Those of a worker's choice would take the loop long. */
static void large_parts_are_made_and_given_back_on_a_lane(void **state)
{
    static const int64_t frames[] = {100000, 100000, 10, 10};
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    for (uint32_t step = 1; step <= 4; step++) {
        set_frames(f.job, frames[step - 1]);
        job_plan(f.job, step);
        if (step % 2 == 0) { /* the plan is there: only parts may need a lane */
            assert_int_equal(f.planned.count, step == 2 ? 1 : 4);
        }
        run_lanes(&f);
        assert_int_equal(f.planned.count, step);
        assert_string_equal(f.planned.error, "");
        for (uint32_t local = 0; local < JOB_LOCAL_RANKS; local++) {
            const uint8_t *made = f.job->parts[local].data;
            struct part part;
            size_t bytes;
            assert_int_equal(job_part(f.job, local, &bytes), 0);
            if (frames[step - 1] > 10) {
                assert_true(bytes > 1 << 20);
                assert_ptr_equal(f.job->parts[local].data, made);
            }
            assert_null(part_decode(f.job->parts[local].data, bytes, &part));
            assert_int_equal(part.step, step);
            assert_int_equal(part.rank, local);
        }
    }
    job_fixture_close(&f);
}

/* What the parameters of a job cost for each token is work, too: one long document takes as long as
 * many short ones that have more tokens. */
static void parameters_count_as_work(void **state)
{
    struct seqsync_sequence sequences[201] = {{.tokens = 2000, .mask = SEQSYNC_MASK_FULL}};
    static uint8_t bytes[BATCH_BYTES_MAX];
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = 201,
                                        .placement = SEQSYNC_PLACE_WHOLE,
                                        .context_role = SEQSYNC_SHARDED};
    double uneven[2];
    struct job_fixture f;

    (void)state;
    for (uint32_t i = 1; i < 201; i++) {
        sequences[i] = (struct seqsync_sequence){.tokens = 20, .mask = SEQSYNC_MASK_FULL};
    }
    for (int counts = 0; counts <= 1; counts++) {
        job_fixture_start(&f, UINT64_MAX, 1);
        assert_true(f.job->token_work > 0);
        f.job->token_work = counts != 0 ? 100000 : 0;
        assert_null(job_set_batch(f.job, bytes, batch_encode(&batch, bytes)));
        job_plan(f.job, 1);
        run_lanes(&f);
        const struct plan_part *parts = f.job->plan->spaces[SEQSYNC_SPACE_TOKENS].parts;
        uneven[counts] = fabs((double)(parts[0].rows - parts[1].rows) / 6000);
        job_fixture_close(&f);
    }
    print_message("tokens differ by %g, and by %g\n", uneven[0], uneven[1]);
    assert_true(uneven[1] < 0.05 && uneven[0] > uneven[1]);
}

/* A token is worth pairs of self-attention, whatever a layer attends to besides. */
static void cross_attention_makes_no_token_cheaper(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    const int64_t token_work = f.job->token_work;
    f.job->exchanges[f.job->schema.exchange_count++] = (struct seqsync_exchange_shape){
        .space = SEQSYNC_SPACE_CONTEXT, .heads_kv = 2, .head_dim = 16};
    job_speeds_deinit(f.job);
    assert_int_equal(job_speeds_init(f.job), 0);
    assert_int_equal(f.job->token_work, token_work);
    f.job->schema.exchange_count--;
    job_fixture_close(&f);
}

static void pairs_are_counted_in_query_heads(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    const double token_work = f.job->speeds.token_work;
    for (uint32_t e = 0; e < f.job->schema.exchange_count; e++) {
        f.job->exchanges[e].heads = 4 * (uint32_t)f.job->exchanges[e].heads_kv;
    }
    job_speeds_follow_schema(f.job);
    assert_true(fabs(4 * f.job->speeds.token_work / token_work - 1) < 1e-9);
    job_fixture_close(&f);
}

static void order_plan(struct plan_order *order, const struct job *job, uint32_t placement,
                       int64_t tokens, uint32_t count)
{
    static struct seqsync_sequence sequences[100];
    static uint8_t bytes[BATCH_BYTES_MAX];
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = count,
                                        .placement = placement,
                                        .context_role = SEQSYNC_SHARDED};

    for (uint32_t i = 0; i < count; i++) {
        sequences[i] = (struct seqsync_sequence){.tokens = tokens + i, .mask = SEQSYNC_MASK_CAUSAL};
    }
    plan_order_init(order, job, bytes, batch_encode(&batch, bytes));
    plan_order_run(order);
    assert_null(order->error);
}

/* A sequence is cut only where moving its keys takes less time than is won. */
static void slow_links_keep_a_sequence_on_a_node(void **state)
{
    static struct plan_order order;
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    for (int is_slow = 0; is_slow <= 1; is_slow++) {
        f.job->seen.link_rate = is_slow != 0 ? 1e3 : 1e12;
        order_plan(&order, f.job, SEQSYNC_PLACE_MEASURED, 20000, 1);
        const int64_t *inbox_rows = order.plan->spaces[SEQSYNC_SPACE_TOKENS].inbox_rows;
        assert_int_equal(inbox_rows[0] + inbox_rows[1] == 0, is_slow);
        plan_order_deinit(&order);
    }
    job_fixture_close(&f);
}

/* The search's own limits are narrower than a layer's. */
static void heads_may_be_as_large_as_layers_have_them(void **state)
{
    static struct plan_order order;
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    for (uint32_t e = 0; e < f.job->schema.exchange_count; e++) {
        f.job->exchanges[e].heads = 1;
        f.job->exchanges[e].heads_kv = 1;
        f.job->exchanges[e].head_dim = 65536;
    }
    f.job->seen.link_rate = 1e3;
    order_plan(&order, f.job, SEQSYNC_PLACE_MEASURED, 20000, 1);
    plan_order_deinit(&order);
    job_fixture_close(&f);
}

static void long_steps_are_searched_for_longer(void **state)
{
    static struct plan_order order;
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    order_plan(&order, f.job, SEQSYNC_PLACE_AUTO, 200, 100);
    assert_int_equal(order.input.moves, 0);
    plan_order_deinit(&order);
    order_plan(&order, f.job, SEQSYNC_PLACE_AUTO, 200000, 100);
    assert_true(order.input.moves >= 100000);
    plan_order_deinit(&order);
    job_fixture_close(&f);
}

/* Prices of a large job take long, and a watchdog looks on. */
static void layers_that_take_turns_are_priced_once(void **state)
{
    static struct plan_order order;
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    f.job->schema.exchange_count = 64;
    for (uint32_t e = 0; e < 64; e++) {
        f.job->exchanges[e] = (struct seqsync_exchange_shape){
            .heads = 2, .heads_kv = 1 + (int32_t)e % 2, .head_dim = 16};
    }
    progressed = 0;
    order_plan(&order, f.job, SEQSYNC_PLACE_AUTO, 200, 10);
    assert_true(progressed >= 2);
    priced = 0;
    plan_order_split(&order, ORDER_SPLIT_BY_PRICE);
    assert_int_equal(priced, 2);
    assert_true(plan_order_seconds(&order) > 0);
    assert_int_equal(priced, 4);
    plan_order_deinit(&order);
    job_fixture_close(&f);
}

/* Three steps of a rank that takes twice as long, and the job knows how long the next one takes. */
static void times_of_steps_become_a_forecast(void **state)
{
    struct rank_report reports[2] = {{.used = 1}, {.used = 1}};
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    for (uint64_t step = 1; step <= 12; step++) {
        set_documents(f.job, SEQSYNC_PLACE_MEASURED);
        job_plan(f.job, step);
        run_lanes(&f);
        assert_int_equal(f.planned.step, step);
        double longest = 0;
        for (uint32_t rank = 0; rank < 2; rank++) {
            const struct plan_part *part = &f.job->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank];
            reports[rank].compute_ns = (uint64_t)(part->area * (rank == 1 ? 40 : 20));
            longest =
                reports[rank].compute_ns > longest ? (double)reports[rank].compute_ns : longest;
            if (step == 1) {
                assert_true(f.job->forecast.compute_ns[rank] == 0);
            } else if (step > 7) {
                const double ratio =
                    f.job->forecast.compute_ns[rank] / (double)reports[rank].compute_ns;
                assert_true(ratio > 0.95 && ratio < 1.05);
            }
        }
        if (step > 7) {
            assert_true(f.job->forecast.step_ns > longest + 0.9e6 &&
                        f.job->forecast.step_ns < 1.05 * longest + 1.1e6);
            assert_true(reports[0].compute_ns < reports[1].compute_ns * 11 / 10 &&
                        reports[1].compute_ns < reports[0].compute_ns * 11 / 10);
        }
        job_step_end(f.job, reports, (uint64_t)longest + 1000000);
    }
    job_fixture_close(&f);
}

/* What ranks tell of links is what plans by measured speeds take, and no others. */
static void links_that_were_told_are_planned_with(void **state)
{
    static struct plan_order order;
    struct rank_report reports[JOB_LOCAL_RANKS + 1] = {
        {.used = 1, .link = {.rate = 1000000, .node = 1, .latency = 50}},
        {.used = 1, .link = {.rate = 7, .node = 2}}, /* it has no part in the job */
    };
    struct job_fixture f;

    (void)state;
    reports[JOB_LOCAL_RANKS].link = (struct link_report){.rate = 1000, .node = 0, .latency = 50};
    job_fixture_start(&f, UINT64_MAX, 2);
    f.job->node_count = 3;
    set_documents(f.job, SEQSYNC_PLACE_MEASURED);
    job_plan(f.job, 1);
    run_lanes(&f);
    assert_string_equal(f.planned.error, "");
    for (uint32_t step = 0; step < LINKS_TURN; step++) {
        order_plan(&order, f.job, SEQSYNC_PLACE_MEASURED, 200, 1);
        assert_null(order.bandwidths);
        plan_order_deinit(&order);
        job_step_end(f.job, reports, 1000000);
    }
    order_plan(&order, f.job, SEQSYNC_PLACE_MEASURED, 200, 1);
    assert_non_null(order.bandwidths);
    assert_true(order.bandwidths[1 * 3 + 0] == 1e9 && order.bandwidths[0 * 3 + 1] == 1e6);
    assert_true(order.bandwidths[2 * 3 + 0] == 1e9);
    assert_ptr_equal(plan_order_model(&order).bandwidths, order.bandwidths);
    plan_order_deinit(&order);
    order_plan(&order, f.job, SEQSYNC_PLACE_AUTO, 200, 1);
    assert_null(order.bandwidths);
    plan_order_deinit(&order);
    job_fixture_close(&f);
}

/* Layers of two documents, one of which has queries on both nodes. */
static void set_two(struct job *job, uint32_t placement, uint32_t split)
{
    const struct seqsync_sequence sequences[] = {{.tokens = 1350, .mask = SEQSYNC_MASK_FULL},
                                                 {.tokens = 1000, .mask = SEQSYNC_MASK_FULL}};
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = 2,
                                        .placement = placement,
                                        .context_role = SEQSYNC_SHARDED};
    static uint8_t bytes[BATCH_BYTES_MAX];

    for (uint32_t e = 0; e < 2; e++) {
        job->exchanges[e].heads = (uint32_t)job->exchanges[e].heads_kv;
        job->exchanges[e].split = split;
    }
    assert_null(job_set_batch(job, bytes, batch_encode(&batch, bytes)));
}

/* Plans a step whose keys come at @link_rate bytes a second, and says how many loans it has. */
static uint32_t count_loans(uint32_t placement, uint32_t split, double link_rate)
{
    struct job_fixture f;

    job_fixture_start(&f, UINT64_MAX, 2);
    f.job->seen.link_rate = link_rate;
    set_two(f.job, placement, split);
    job_plan(f.job, 1);
    run_lanes(&f);
    assert_string_equal(f.planned.error, "");
    const uint32_t count = f.job->plan->loan_count;
    job_fixture_close(&f);
    return count;
}

static void queries_travel_where_ranks_would_wait_for_keys(void **state)
{
    (void)state;
    assert_int_equal(count_loans(SEQSYNC_PLACE_MEASURED, SEQSYNC_SPLIT_AUTO, 1e9), 0);
    assert_true(count_loans(SEQSYNC_PLACE_MEASURED, SEQSYNC_SPLIT_AUTO, 3.5e7) > 0);
    /* Then sequences are cut less, or stay whole. */
    assert_int_equal(count_loans(SEQSYNC_PLACE_MEASURED, SEQSYNC_SPLIT_AUTO, 1e6), 0);
    assert_int_equal(count_loans(SEQSYNC_PLACE_MEASURED, SEQSYNC_SPLIT_KEYS, 1e6), 0);
    assert_true(count_loans(SEQSYNC_PLACE_CONTIGUOUS, SEQSYNC_SPLIT_QUERIES, 1e9) > 0);
}

/* Plans a step of 24 layers of which each node has memory for @budget bytes, and gives the bytes
 * that it takes here. Sets *ret_elsewhere to the tokens on the other node. */
static uint64_t plan_within(const struct seqsync_sequence *sequence, bool has_heads,
                            uint64_t budget, int64_t *ret_elsewhere)
{
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequence,
                                        .sequence_count = 1,
                                        .placement = SEQSYNC_PLACE_MEASURED,
                                        .context_role = SEQSYNC_SHARDED};
    const uint64_t budgets[3] = {budget, budget, budget};
    static uint8_t bytes[BATCH_BYTES_MAX];
    struct job_fixture f;

    job_fixture_start(&f, UINT64_MAX, 2);
    f.job->schema.exchange_count = 24;
    for (uint32_t e = 0; e < 24; e++) {
        f.job->exchanges[e] = f.job->exchanges[0];
        f.job->exchanges[e].heads = has_heads ? (uint32_t)f.job->exchanges[e].heads_kv : 0;
        f.job->exchanges[e].split = SEQSYNC_SPLIT_KEYS;
    }
    f.job->seen.link_rate = 1e3;
    if (budget < UINT64_MAX) {
        f.quota.limit_bytes = f.quota.user_limit_bytes = f.job->charged_bytes + budget;
        job_set_budgets(f.job, budgets);
    }
    const uint64_t admitted = f.quota.used_bytes;
    assert_null(job_set_batch(f.job, bytes, batch_encode(&batch, bytes)));
    job_plan(f.job, 1);
    run_lanes(&f);
    assert_string_equal(f.planned.error, "");
    const uint64_t needs = f.quota.used_bytes - admitted;
    *ret_elsewhere = f.job->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[2].rows;
    job_fixture_close(&f);
    return needs;
}

/* Over slow links a document is best on one node. Where that has no memory for it, it is cut, and
 * keys of other nodes come bit by bit if they have to, and if layers can do with that. */
static void what_is_too_large_for_a_node_is_shared(void **state)
{
    const struct seqsync_sequence sequences[] = {
        {.tokens = 6000, .mask = SEQSYNC_MASK_FULL},
        {.tokens = 6000, .mask = SEQSYNC_MASK_WINDOW, .window_left = 50}};
    int64_t elsewhere;

    (void)state;
    for (int i = 0; i < 2; i++) {
        const uint64_t needs = plan_within(&sequences[i], i == 0, UINT64_MAX, &elsewhere);
        assert_int_equal(elsewhere, 0);
        (void)plan_within(&sequences[i], i == 0, needs * 65 / 100, &elsewhere);
        assert_true(elsewhere > 0);
    }
}

/* Runs of one causal document, the last of which sees the most, on nodes that have memory for
 * @budget bytes of it; with @kept, under a plan that was made before. Gives the plan. */
static struct plan *order_within(struct job *job, uint64_t budget, struct plan *kept,
                                 struct plan_order *ret_order)
{
    const struct seqsync_sequence sequence = {.tokens = 30000, .mask = SEQSYNC_MASK_CAUSAL};
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = &sequence,
                                        .sequence_count = 1,
                                        .placement = SEQSYNC_PLACE_CONTIGUOUS,
                                        .context_role = SEQSYNC_SHARDED};
    const uint64_t budgets[3] = {budget, budget, budget};
    static uint8_t bytes[BATCH_BYTES_MAX];

    job_set_budgets(job, budgets);
    plan_order_init(ret_order, job, bytes, batch_encode(&batch, bytes));
    ret_order->plan = kept;
    plan_order_run(ret_order);
    assert_null(ret_order->error);
    struct plan *plan = ret_order->plan;
    ret_order->plan = NULL;
    plan_order_deinit(ret_order);
    return plan;
}

/* Heads even out the work, but what changes hands for them takes memory as well. Where there is
 * none for that, keys do, at first all at once; and nodes that kept the plan do the same as others.
 */
static void heads_that_have_no_memory_leave_it_to_keys(void **state)
{
    static struct plan_order order, again;
    struct job_fixture f;

    (void)state;
    for (uint32_t nodes = 1; nodes <= 2; nodes++) {
        uint32_t by_heads = 0, by_keys = 0, in_berths = 0;
        job_fixture_start(&f, UINT64_MAX, nodes);
        f.job->schema.exchange_count = 1;
        f.job->exchanges[0].heads = 4;
        f.job->exchanges[0].heads_kv = 1;
        f.job->exchanges[0].head_dim = 64;
        for (uint64_t budget = UINT64_C(1) << 30; nodes > 1 ? in_berths == 0 : by_keys == 0;
             budget -= budget / 16) {
            assert_true(budget > 1 << 20);
            struct plan *plan = order_within(f.job, budget, NULL, &order);
            plan = order_within(f.job, budget, plan, &again);
            plan_free(plan);
            assert_int_equal(order.by_heads[0], again.by_heads[0]);
            assert_int_equal(order.berth_count, again.berth_count);
            /* With less, never by heads again. */
            assert_false(order.by_heads[0] && by_keys > 0);
            by_heads += order.by_heads[0];
            by_keys += !order.by_heads[0];
            in_berths += order.berth_count > 0;
        }
        assert_true(by_heads > 0 && by_keys > in_berths);
        job_fixture_close(&f);
    }
}

/* Whether nodes with @budget bytes each have memory for two documents, placed so. */
static bool fits_into(struct job *job, uint64_t budget, uint32_t placement)
{
    static struct plan_order order;
    const struct seqsync_sequence sequences[] = {{.tokens = 2500, .mask = SEQSYNC_MASK_FULL},
                                                 {.tokens = 1750, .mask = SEQSYNC_MASK_FULL}};
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = 2,
                                        .placement = placement,
                                        .context_role = SEQSYNC_SHARDED};
    const uint64_t budgets[3] = {budget, budget, budget};
    static uint8_t bytes[BATCH_BYTES_MAX];

    job_set_budgets(job, budgets);
    plan_order_init(&order, job, bytes, batch_encode(&batch, bytes));
    plan_order_run(&order);
    assert_null(order.error);
    const bool fits = plan_order_settle(&order);
    plan_order_deinit(&order);
    return fits;
}

/* How many loans there are if nodes with @budget bytes each have memory for the step; else -1. */
static int64_t lend_within(struct job *job, uint64_t budget, uint32_t split)
{
    static struct plan_order order;
    const uint64_t budgets[3] = {budget, budget, budget};

    set_two(job, SEQSYNC_PLACE_MEASURED, split);
    job_set_budgets(job, budgets);
    plan_order_init(&order, job, job->batch, job->batch_length);
    plan_order_run(&order);
    assert_null(order.error);
    const int64_t loans = order.fits ? (int64_t)order.plan->loan_count : -1;
    plan_order_deinit(&order);
    return loans;
}

static void queries_that_have_no_memory_stay(void **state)
{
    uint64_t budget = UINT64_C(1) << 21;
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    f.job->seen.link_rate = 3.5e7;
    assert_true(lend_within(f.job, budget, SEQSYNC_SPLIT_AUTO) > 0);
    while (lend_within(f.job, budget, SEQSYNC_SPLIT_KEYS) == 0) {
        assert_true(lend_within(f.job, budget, SEQSYNC_SPLIT_AUTO) >= 0);
        budget -= budget / 32;
    }
    job_fixture_close(&f);
}

/* Workers ask for them in the step, which must not fail then. */
static void queries_that_travel_have_room_for_their_buffers(void **state)
{
    uint64_t limit = UINT64_MAX;
    struct job_fixture f;

    (void)state;
    for (int is_full = 0; is_full <= 1; is_full++) {
        job_fixture_start(&f, limit, 2);
        set_two(f.job, SEQSYNC_PLACE_CONTIGUOUS, SEQSYNC_SPLIT_QUERIES);
        job_plan(f.job, 1);
        run_lanes(&f);
        assert_true(f.job->plan->loan_count > 0);
        assert_int_equal(f.planned.code, is_full != 0 ? SEQSYNC_ERR_NO_CAPACITY : 0);
        limit = f.quota.used_bytes;
        job_fixture_close(&f);
    }
}

/* What workers of this node will ask for, and what is on its way, if they keep @kept already. */
static double lacking_bytes(struct job *job, uint32_t rank, struct rank_buffers kept)
{
    static struct plan_order order;

    memset(job->kept_buffers, 0, sizeof(job->kept_buffers));
    job->kept_buffers[rank] = kept;
    plan_order_init(&order, job, job->batch, job->batch_length);
    plan_order_run(&order);
    assert_null(order.error);
    assert_true(order.buffers[0].queries == 0 && order.buffers[1].queries > 0);
    const double bytes = order.lacking_bytes[0];
    plan_order_deinit(&order);
    return bytes;
}

/* What one rank has of earlier steps is not there for another, nor what it has for layers by heads
 * for queries that travel. */
static void buffers_serve_one_rank_and_one_kind(void **state)
{
    const struct rank_buffers none = {0}, heads = {.heads = 1 << 30},
                              queries = {.queries = 1 << 30};
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    set_two(f.job, SEQSYNC_PLACE_CONTIGUOUS, SEQSYNC_SPLIT_QUERIES);
    const double all = lacking_bytes(f.job, 0, none);
    assert_true(lacking_bytes(f.job, 0, queries) == all);
    assert_true(lacking_bytes(f.job, 1, heads) == all);
    assert_true(lacking_bytes(f.job, 1, queries) < all);
    job_fixture_close(&f);
}

/* Cut evenly, both nodes read all of both. */
static void what_fits_whole_fits_by_itself(void **state)
{
    uint64_t budget = UINT64_C(1) << 30;
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    while (fits_into(f.job, budget - budget / 32, SEQSYNC_PLACE_WHOLE)) {
        budget -= budget / 32;
    }
    assert_false(fits_into(f.job, budget, SEQSYNC_PLACE_CONTIGUOUS));
    assert_true(fits_into(f.job, budget, SEQSYNC_PLACE_AUTO));
    job_fixture_close(&f);
}

/* Over slow links keys are best spared by leaving most on few nodes, and heads best shared by all.
 */
static void layers_by_heads_have_tokens_on_all_nodes(void **state)
{
    static struct plan_order order;
    uint32_t speeds[8];
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    const struct job before = *f.job;
    f.job->world_size = f.job->node_count = f.job->member_count = 8;
    for (uint32_t i = 0; i < 8; i++) {
        f.job->rank_nodes[i] = f.job->members[i] = i;
        speeds[i] = 1000;
    }
    f.job->speeds.rank_speeds = speeds;
    f.job->schema.exchange_count = 1;
    f.job->exchanges[0].heads = 16;
    f.job->exchanges[0].heads_kv = 16;
    f.job->exchanges[0].head_dim = 64;
    f.job->seen.rank_rate = 1e12;
    f.job->seen.link_rate = 1.25e8;
    order_plan(&order, f.job, SEQSYNC_PLACE_MEASURED, 8000, 1);
    assert_true(order.by_heads[0]);
    for (uint32_t rank = 0; rank < 8; rank++) {
        assert_int_equal(order.plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].rows, 1000);
    }
    plan_order_deinit(&order);
    f.job->speeds.rank_speeds = before.speeds.rank_speeds;
    f.job->world_size = before.world_size;
    f.job->node_count = before.node_count;
    f.job->member_count = before.member_count;
    memcpy(f.job->rank_nodes, before.rank_nodes, sizeof(before.rank_nodes));
    memcpy(f.job->members, before.members, sizeof(before.members));
    job_fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_batch_that_comes_again_is_not_planned_again),
        cmocka_unit_test(a_kept_plan_gives_way_to_a_step),
        cmocka_unit_test(an_announced_batch_is_planned_before_its_step),
        cmocka_unit_test(a_node_with_less_memory_holds_less),
        cmocka_unit_test(large_parts_are_made_and_given_back_on_a_lane),
        cmocka_unit_test(parameters_count_as_work),
        cmocka_unit_test(cross_attention_makes_no_token_cheaper),
        cmocka_unit_test(pairs_are_counted_in_query_heads),
        cmocka_unit_test(queries_travel_where_ranks_would_wait_for_keys),
        cmocka_unit_test(what_is_too_large_for_a_node_is_shared),
        cmocka_unit_test(heads_that_have_no_memory_leave_it_to_keys),
        cmocka_unit_test(queries_that_have_no_memory_stay),
        cmocka_unit_test(queries_that_travel_have_room_for_their_buffers),
        cmocka_unit_test(buffers_serve_one_rank_and_one_kind),
        cmocka_unit_test(what_fits_whole_fits_by_itself),
        cmocka_unit_test(layers_by_heads_have_tokens_on_all_nodes),
        cmocka_unit_test(slow_links_keep_a_sequence_on_a_node),
        cmocka_unit_test(heads_may_be_as_large_as_layers_have_them),
        cmocka_unit_test(long_steps_are_searched_for_longer),
        cmocka_unit_test(layers_that_take_turns_are_priced_once),
        cmocka_unit_test(times_of_steps_become_a_forecast),
        cmocka_unit_test(links_that_were_told_are_planned_with),
    };

    return cmocka_run_group_tests_name("job_plans", tests, NULL, NULL);
}
