/* What seqctl is told of the losses that ranks report. */
#include "daemon/core/engine/report.h"

#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#define RANKS 4

static int setup(void **state)
{
    static struct report report;

    *state = &report;
    return report_init(&report, RANKS);
}

static int teardown(void **state)
{
    report_deinit(*state);
    return 0;
}

/* A rank without tokens has no mean, whatever it says. */
static void losses_are_averaged_over_tokens(void **state)
{
    struct report *report = *state;
    struct rank_report ranks[RANKS] = {{.tokens = 30, .loss = 1},
                                       {.tokens = 10, .loss = 5},
                                       {.tokens = 0, .loss = 100},
                                       {.tokens = 7, .loss = (double)NAN}};

    report_commit(report, ranks, RANKS);
    assert_int_equal(report->loss_count, 1);
    assert_true(report->losses[0] == 2.0);
    assert_int_equal(report->total_tokens, 47);
}

static void the_loss_of_the_whole_batch_stays_what_it_is(void **state)
{
    struct report *report = *state;
    struct rank_report ranks[RANKS];

    for (uint32_t rank = 0; rank < RANKS; rank++) {
        ranks[rank] = (struct rank_report){.tokens = rank, .loss = 0.25};
    }
    report_commit(report, ranks, RANKS);
    assert_true(report->losses[0] == 0.25);
}

static void a_step_without_a_loss_adds_none(void **state)
{
    struct report *report = *state;
    struct rank_report ranks[RANKS] = {{.tokens = 30, .loss = (double)NAN}, {.loss = 3}};

    report_commit(report, ranks, RANKS);
    assert_int_equal(report->loss_count, 0);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(losses_are_averaged_over_tokens, setup, teardown),
        cmocka_unit_test_setup_teardown(the_loss_of_the_whole_batch_stays_what_it_is, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_step_without_a_loss_adds_none, setup, teardown),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
