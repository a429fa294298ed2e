/*
 * A batch that a worker's library and its daemon let pass must be one that the planner takes, and
 * the other way round: else it would end the job only when all ranks have agreed on it.
 */
#include "daemon/plan/planner.h"
#include "proto/batch.h"
#include "tests/unit/plan/test_plan_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#define ROUNDS 30000

static uint64_t pick(uint64_t *state, const int64_t *values, uint32_t count)
{
    return (uint64_t)values[fixture_random_u64(state) % count];
}

#define PICK(...)                                                                                  \
    pick(state, (const int64_t[]){__VA_ARGS__},                                                    \
         sizeof((const int64_t[]){__VA_ARGS__}) / sizeof(int64_t))

static void bend_rectangle(struct seqsync_rectangle *rectangle, uint64_t *state)
{
    int64_t *ends[] = {&rectangle->q_first, &rectangle->q_end, &rectangle->k_first,
                       &rectangle->k_end};

    *ends[fixture_random_u64(state) % 4] = (int64_t)PICK(
        INT64_MIN, -1, 0, 1, 2, 5, SEQSYNC_TOKENS_MAX, SEQSYNC_TOKENS_MAX + INT64_C(1), INT64_MAX);
}

/* Legal, but for one or two fields that may be at, or beyond, a limit. */
static void bend(struct fixture *fixture, uint64_t *state)
{
    struct seqsync_batch *batch = &fixture->batch;
    struct seqsync_sequence *sequence =
        &fixture->sequences[fixture_random_u64(state) % batch->sequence_count];

    switch (fixture_random_u64(state) % 15) {
    case 0:
        batch->context_role = (uint32_t)PICK(0, 1, 2, 3, 4, -1);
        return;
    case 1:
        batch->placement = (uint32_t)PICK(0, 1, 2, 3, 4, 5, -1);
        return;
    case 2:
        batch->size = (size_t)PICK(0, sizeof(*batch) - 1, sizeof(*batch), sizeof(*batch) + 1);
        return;
    case 3:
        batch->sequence_count = (uint32_t)PICK(0, 1, 2, SEQSYNC_SEQUENCES_MAX + 1, -1);
        return;
    case 4:
        sequence->tokens =
            (int64_t)PICK(INT64_MIN, -1, 0, 1, SEQSYNC_TOKENS_MAX - 1, SEQSYNC_TOKENS_MAX,
                          SEQSYNC_TOKENS_MAX + INT64_C(1), INT64_MAX);
        return;
    case 5:
        sequence->context_tokens =
            (int64_t)PICK(INT64_MIN, -1, 0, 0, 1, SEQSYNC_TOKENS_MAX - 1, SEQSYNC_TOKENS_MAX,
                          SEQSYNC_TOKENS_MAX + INT64_C(1), INT64_MAX);
        return;
    case 6:
        sequence->mask = (uint32_t)PICK(0, 1, 2, 3, 4, 5, 6, -1);
        return;
    case 7:
        sequence->window_left = (int64_t)PICK(INT64_MIN, -1, 0, 1, 9, SEQSYNC_TOKENS_MAX,
                                              SEQSYNC_TOKENS_MAX + INT64_C(1), INT64_MAX);
        return;
    case 8:
        sequence->window_right = (int64_t)PICK(INT64_MIN, -1, 0, 1, 9, SEQSYNC_TOKENS_MAX,
                                               SEQSYNC_TOKENS_MAX + INT64_C(1), INT64_MAX);
        return;
    case 9:
        batch->rectangle_count = (uint32_t)PICK(0, 1, 2, SEQSYNC_RECTANGLES_MAX + 1, -1);
        return;
    case 10:
        batch->masks[PICK(0, 1, 2, 3)] = PICK(0, 1) ? fixture->masks[PICK(0, 2, 3)] : NULL;
        return;
    case 11:
    case 12:
        bend_rectangle(&fixture->rectangles[fixture_random_u64(state) % 4], state);
        return;
    case 13:
        fixture->bands[fixture_random_u64(state) % 4] =
            (struct seqsync_band){.low = (int64_t)PICK(INT64_MIN, -3, 0, 1, 4, INT64_MAX),
                                  .high = (int64_t)PICK(INT64_MIN, -3, -1, 0, 4, INT64_MAX)};
        return;
    default:
        sequence->reserved = (uint32_t)PICK(0, 1, -1);
    }
}

static void contract_and_planner_take_the_same_batches(void **state)
{
    uint32_t taken = 0, refused = 0;
    uint64_t random = 1;
    struct batch_why why;

    (void)state;
    for (uint32_t i = 0; i < ROUNDS; i++) {
        struct fixture *fixture = fixture_random(i % 997);
        if (i % 3 == 0) { /* self-attention only */
            for (uint32_t s = 0; s < fixture->batch.sequence_count; s++) {
                fixture->sequences[s].context_tokens = 0;
            }
        }
        bend(fixture, &random);
        if (fixture->batch.sequence_count > 0 &&
            fixture->batch.sequence_count <= SEQSYNC_SEQUENCES_MAX) {
            bend(fixture, &random);
        }
        const char *contract = batch_check(&fixture->batch, &why);
        const char *planner = plan_input_check(&fixture->input);
        if (planner != NULL && strstr(planner, "tiles") != NULL) {
            planner = NULL; /* depends on the ranks, which the contract does not know */
        }
        if ((contract == NULL) != (planner == NULL)) {
            fail_msg("round %u: the contract says \"%s\", the planner \"%s\"", i,
                     contract != NULL ? contract : "fine", planner != NULL ? planner : "fine");
        }
        taken += contract == NULL;
        refused += contract != NULL;
        fixture_free(fixture);
    }
    assert_true(taken > ROUNDS / 10 && refused > ROUNDS / 10);
}

/* What a worker that only does self-attention sends: no role, since there is no context. */
static void a_batch_without_context_and_role_is_planned(void **state)
{
    struct fixture *fixture = fixture_new(3, 2);
    static uint8_t bytes[BATCH_BYTES_MAX];
    static struct batch_room room;
    struct batch_why why;

    (void)state;
    fixture_add(fixture, 10);
    fixture->batch.context_role = 0;
    assert_null(batch_check(&fixture->batch, &why));
    const size_t length = batch_encode(&fixture->batch, bytes);
    assert_null(batch_decode(bytes, length, &room, &fixture->batch));
    fixture_plan(fixture);
    assert_null(fixture_oracle(fixture));
    fixture_free(fixture);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(contract_and_planner_take_the_same_batches),
        cmocka_unit_test(a_batch_without_context_and_role_is_planned),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
