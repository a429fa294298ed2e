/* What scripts learn from the exit status: the same from every program, and one of sysexits.h. */
#include "client/exit_status.h"
#include "client/trainer/trainer.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

static const struct {
    int status;
    int exit_status;
} expected[] = {
    {SEQSYNC_OK, 0},
    {SEQSYNC_ERR_INVALID, 65},
    {SEQSYNC_ERR_UNREACHABLE, 69},
    {SEQSYNC_ERR_DAEMON_LOST, 69},
    {SEQSYNC_ERR_INTERNAL, 70},
    {SEQSYNC_ERR_COVERAGE, 70},
    {SEQSYNC_ERR_NO_CAPACITY, 75},
    {SEQSYNC_ERR_TIMEOUT, 75},
    {SEQSYNC_ERR_WORKER_LOST, 75},
    {SEQSYNC_ERR_PEER_LOST, 75},
    {SEQSYNC_ERR_SHUTDOWN, 75},
    {SEQSYNC_ERR_VERSION, 76},
    {SEQSYNC_ERR_NOT_PERMITTED, 77},
    {SEQSYNC_ERR_CONFIG, 78},
};

static void statuses_have_the_documented_exit_statuses(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof(expected) / sizeof(expected[0]); i++) {
        assert_int_equal(exit_status_of(expected[i].status), expected[i].exit_status);
    }
    for (int status = SEQSYNC_STATUS_LAST - 1; status < 0; status++) {
        assert_in_range((uint64_t)exit_status_of(status), 64, 78);
    }
}

static void trainer_ends_with_them(void **state)
{
    (void)state;
    for (int status = SEQSYNC_STATUS_LAST; status < 0; status++) {
        struct trainer trainer = {.session = NULL};
        assert_int_equal(trainer_fail_status(&trainer, status, "try"), exit_status_of(status));
        assert_true(trainer.failure.why[0] != '\0' && trainer.failure.hint[0] != '\0');
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(statuses_have_the_documented_exit_statuses),
        cmocka_unit_test(trainer_ends_with_them),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
