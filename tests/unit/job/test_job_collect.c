/* What must not get as far as memory, though the engine let it pass. */
#include "daemon/job/collective/collective.h"
#include "proto/collect.h"
#include "tests/unit/job/test_job_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdlib.h>

#define SLOT 3

static float memory[8];
static struct buffer buffer = {.segment = {.data = (uint8_t *)memory, .bytes = sizeof(memory)},
                               .refs = 1};

/* Of one element each, but for the view @odd of @elements. */
static struct collect_part *make_part(uint32_t kind, uint32_t from, uint32_t to, uint32_t odd,
                                      int64_t elements)
{
    struct collect_part *part =
        calloc(1, sizeof(*part) + (size_t)(from + to) * sizeof(part->views[0]));

    assert_non_null(part);
    part->kind = kind;
    part->dtype = SEQSYNC_F32;
    part->op = collect_reduces(kind) ? SEQSYNC_SUM : 0;
    part->root = JOB_LOCAL_RANKS; /* the rank on the other node */
    part->from_count = from;
    part->to_count = to;
    part->from = buffer_ref(&buffer);
    part->to = buffer_ref(&buffer);
    for (uint32_t i = 0; i < from + to; i++) {
        part->views[i] = (struct seqsync_view){0, {1, 1, i == odd ? elements : 1}, {0, 0, 1}};
    }
    return part;
}

static void on_collected(void *ctx, struct job *job, const struct collect_outcome *outcome)
{
    (void)ctx, (void)job;
    check_expected(outcome->from);
    check_expected(outcome->to);
    check_expected(outcome->given);
    check_expected(outcome->taken);
}

/* One of them says what a rank on another node gives or gets. */
static void members_that_differ_about_another_node_are_found(void **state)
{
    static const struct {
        uint32_t kind, from, to, odd;
    } cases[] = {{SEQSYNC__WORKER__COLLECT_KIND__COLLECT_REDUCE_SCATTER, 3, 1, 2},
                 {SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_GATHER, 1, 3, 3},
                 {SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BROADCAST, 0, 1, 0}};
    const struct collect_place places[JOB_LOCAL_RANKS] = {{.rank = 0, .slot = SLOT},
                                                          {.rank = 1, .slot = SLOT}};
    struct rank_set group;
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    f.host.ops.on_collected = on_collected;
    rank_set_clear(&group);
    for (uint32_t rank = 0; rank <= JOB_LOCAL_RANKS; rank++) {
        rank_set_add(&group, rank);
    }
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        for (uint32_t local = 0; local < JOB_LOCAL_RANKS; local++) {
            struct collect_part *part = make_part(cases[i].kind, cases[i].from, cases[i].to,
                                                  cases[i].odd, local == 0 ? 4 : 1);
            assert_true(job_collect_keep(f.job, local, SLOT, part));
        }
        expect_value(on_collected, outcome->from, 0);
        expect_value(on_collected, outcome->to, 1);
        expect_value(on_collected, outcome->given, 4);
        expect_value(on_collected, outcome->taken, 1);
        assert_int_equal(job_collect(f.job, i + 1, &group, places, JOB_LOCAL_RANKS), 0);
        assert_int_equal(buffer.refs, 1);
    }
    job_fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(members_that_differ_about_another_node_are_found),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
