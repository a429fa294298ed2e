/*
 * Case D52: an odd length, or a chunk of keys left over from the last step, must not change a
 * gradient. One job takes a step of every length in turn; numerics_worker compares each with a
 * reference that grows with the sequence.
 */
#include "tests/integration/numerics/numerics_jobs.h"
#include "tests/support/thorough.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

static struct cluster cluster;

static int start(void **state)
{
    (void)state;
    cluster_start(&cluster,
                  &(struct cluster_options){.nodes = 2, .step_timeout = NUMERICS_STEP_TIMEOUT});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

static void run(const char *last, const char *window, uint32_t ranks)
{
    const char *const argv[] = {"numerics_worker", "lengths", last, window, NULL};

    numerics_start(&cluster, "lengths", argv, ranks);
    numerics_expect_success(&cluster, ranks);
}

static void case_d52_every_length_keeps_the_gradient_of_a_window(void **state)
{
    (void)state;
    run(thorough() ? "4096" : "1100", "40", 3);
}

/* Until here the keys of a query grow with the sequence. */
static void case_d52_every_length_keeps_the_causal_gradient(void **state)
{
    (void)state;
    run(thorough() ? "700" : "300", "0", 5);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(case_d52_every_length_keeps_the_gradient_of_a_window),
        cmocka_unit_test(case_d52_every_length_keeps_the_causal_gradient),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, start, stop);
}
