/* Queries that go to the keys: when they do, who computes them, and what is spared. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include <cmocka.h>

#include "daemon/plan/cost/cost.h"
#include "daemon/plan/planner.h"
#include "daemon/plan/validate/validate.h"
#include "daemon/plan/validate/validator.h"
#include "tests/unit/plan/test_plan_fixture.h"

static uint32_t looks; /* at the keys of a query */

void __real_validate_mask_keys(const struct validate_mask *mask, int64_t q, int64_t *ret_first,
                               int64_t *ret_end);
void __wrap_validate_mask_keys(const struct validate_mask *mask, int64_t q, int64_t *ret_first,
                               int64_t *ret_end);

void __wrap_validate_mask_keys(const struct validate_mask *mask, int64_t q, int64_t *ret_first,
                               int64_t *ret_end)
{
    looks++;
    __real_validate_mask_keys(mask, q, ret_first, ret_end);
}

/* A causal document of 1000 tokens whose last 100 are on the second node, with 800 tokens that see
 * each other: the second node has more to compute. */
static struct fixture *document(uint32_t ranks)
{
    struct fixture *fixture = fixture_new(ranks, 2);

    fixture_add(fixture, 1000)->mask = SEQSYNC_MASK_CAUSAL;
    fixture_add(fixture, 800);
    fixture->batch.placement = SEQSYNC_PLACE_CONTIGUOUS;
    fixture->input.query_bytes = 8;
    fixture->input.key_bytes = 8;
    return fixture;
}

static void expect_exact(const struct fixture *fixture)
{
    const char *why = fixture_oracle(fixture);

    if (why) {
        fail_msg("%s", why);
    }
}

static void the_end_of_a_document_goes_to_its_keys(void **state)
{
    struct fixture *fixture = document(2);

    (void)state;
    fixture_plan(fixture);
    const struct plan *plan = fixture->plan;
    const struct plan_space *tokens = &plan->spaces[SEQSYNC_SPACE_TOKENS];
    assert_int_equal(plan->loan_count, 1);
    assert_int_equal(plan->loans[0].first, 900);
    assert_int_equal(plan->loans[0].count, 100);
    assert_int_equal(plan->loans[0].from, 1);
    assert_int_equal(plan->loans[0].to, 0);
    assert_int_equal(tokens->inbox_rows[1], 0);
    assert_int_equal(plan->spared_rows[1], 900);
    assert_int_equal(tokens->parts[0].area, 900 * 901 / 2 + 100 * 900);
    assert_int_equal(tokens->parts[1].area, 100 * 101 / 2 + 800 * 800);
    expect_exact(fixture);
    fixture_free(fixture);
}

static void expect_no_loans(struct fixture *fixture)
{
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->loan_count, 0);
    assert_int_equal(fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].inbox_rows[1], 900);
}

static void queries_stay_where_that_is_no_more(void **state)
{
    struct fixture *fixture = document(2);

    (void)state;
    fixture->input.query_bytes = 9 * 8; /* 100 rows of queries are 900 of keys */
    expect_no_loans(fixture);
    fixture->input.query_bytes = 8;
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->loan_count, 1);
    fixture->input.query_bytes = 0;
    expect_no_loans(fixture);
    fixture_free(fixture);
}

/* The first node has as much to do as the second one without the queries. */
static void queries_stay_where_others_have_no_room_for_them(void **state)
{
    struct fixture *fixture = document(2);

    (void)state;
    fixture->sequences[1].mask = SEQSYNC_MASK_CAUSAL;
    expect_no_loans(fixture);
    fixture_free(fixture);
}

/* The first rank has computed its part of the document sooner than the second. */
static void who_has_most_room_computes_most(void **state)
{
    struct fixture *fixture = document(4);

    (void)state;
    fixture->sequences[1].mask = SEQSYNC_MASK_CAUSAL;
    fixture_plan(fixture);
    const struct plan *plan = fixture->plan;
    int64_t most = 0, rows[4] = {0};
    for (uint32_t i = 0; i < plan->loan_count; i++) {
        assert_int_equal(plan->loans[i].from, 2);
        rows[plan->loans[i].to] += plan->loans[i].count;
    }
    assert_int_equal(rows[0] + rows[1], 100);
    assert_true(rows[0] > rows[1]);
    for (uint32_t r = 0; r < 4; r++) {
        const double work = cost_of_rank(plan, &fixture->input, r);
        most = work > (double)most ? (int64_t)work : most;
    }
    fixture->input.query_bytes = 0;
    fixture_plan(fixture);
    double before = 0;
    for (uint32_t r = 0; r < 4; r++) {
        const double work = cost_of_rank(fixture->plan, &fixture->input, r);
        before = work > before ? work : before;
    }
    assert_true((double)most <= before);
    fixture_free(fixture);
}

/* What was placed without loans is as if it had been with them. */
static void a_plan_can_lend_afterwards(void **state)
{
    struct fixture *fixture = document(2);
    struct plan *lent;

    (void)state;
    fixture_plan(fixture);
    const uint64_t digest = fixture->plan->digest;
    struct plan_input input = fixture->input;
    fixture->input.query_bytes = 0;
    expect_no_loans(fixture);
    assert_int_equal(plan_lend(fixture->plan, &input, &lent), 0);
    assert_int_equal(lent->loan_count, 1);
    assert_true(lent->digest == digest);
    assert_null(plan_validate(lent, &input));
    plan_free(lent);
    fixture_free(fixture);
}

/* Millions of queries may be lent, on nodes with hundreds of chunks. */
static void queries_that_see_the_same_are_checked_together(void **state)
{
    struct fixture *fixture = document(2);

    (void)state;
    fixture->sequences[0].tokens = 1000000;
    fixture->sequences[1].tokens = 800000;
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->loans[0].count, 100000);
    looks = 0;
    assert_null(plan_validate(fixture->plan, &fixture->input));
    assert_true(looks < 10);
    fixture_free(fixture);
}

/* Each document is on all nodes, and each node could lend to all that come before. */
static void short_documents_make_no_endless_list_of_loans(void **state)
{
    struct fixture *fixture = fixture_new(32, 32);

    (void)state;
    for (uint32_t i = 0; i < 200; i++) {
        fixture_add(fixture, 512)->mask = SEQSYNC_MASK_CAUSAL;
    }
    fixture->batch.placement = SEQSYNC_PLACE_ZIGZAG;
    fixture->input.token_work = 2600;
    fixture->input.query_bytes = 8;
    fixture->input.key_bytes = 8;
    fixture_plan(fixture);
    struct plan *plan = fixture->plan;
    assert_true(plan->loan_count > PLAN_LOANS_MAX / 2 && plan->loan_count <= PLAN_LOANS_MAX);
    plan->loan_count = PLAN_LOANS_MAX + 1;
    assert_string_equal(plan_validate(plan, &fixture->input),
                        "there are more loans than a plan may have");
    fixture_free(fixture);
}

/* Layers that can do with loans add up, and one that cannot forbids them. */
static void layers_say_what_rows_cost(void **state)
{
    struct fixture *fixture = document(2);
    struct plan_input *input = &fixture->input;
    struct plan_layers layers = {
        .count = 3, .heads = 4, .heads_kv = 2, .head_dim = 8, .element_bytes = 2};

    (void)state;
    plan_forbid_loans(input);
    plan_allow_loans(input, &layers);
    /* Q twice, O, dO, dQ, and three numbers of each head; K, V, dK, dV. */
    assert_int_equal(input->query_bytes, 3 * (5 * 4 * 8 * 2 + 3 * 4 * 4));
    assert_int_equal(input->key_bytes, 3 * 4 * 2 * 8 * 2);
    layers.is_forward_only = true;
    layers.count = 1;
    plan_allow_loans(input, &layers);
    assert_int_equal(input->key_bytes, (3 * 4 + 2) * 2 * 8 * 2);
    plan_forbid_loans(input);
    assert_int_equal(input->query_bytes, 0);
    fixture_free(fixture);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_end_of_a_document_goes_to_its_keys),
        cmocka_unit_test(queries_stay_where_that_is_no_more),
        cmocka_unit_test(queries_stay_where_others_have_no_room_for_them),
        cmocka_unit_test(who_has_most_room_computes_most),
        cmocka_unit_test(a_plan_can_lend_afterwards),
        cmocka_unit_test(queries_that_see_the_same_are_checked_together),
        cmocka_unit_test(short_documents_make_no_endless_list_of_loans),
        cmocka_unit_test(layers_say_what_rows_cost),
    };

    cmocka_set_test_filter(getenv("SEQSYNC_TEST_FILTER"));
    return cmocka_run_group_tests(tests, NULL, NULL);
}
