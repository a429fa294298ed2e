/* Attention by heads on three nodes, against the same by keys. */
#include "tests/integration/cases/test_cases_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdlib.h>

#define NODES 3
#define BOUND 1e-5 /* of the largest entry of a tensor: invariant 2 */

static int start(void **state)
{
    (void)state;
    cases_start_on(NODES);
    return 0;
}

/* Whether the layer that may choose would go by heads; all ranks say the same, or cases_run()
 * fails. */
static bool expect_exact(uint32_t ranks, const char *const *argv)
{
    char *text = cases_run(ranks, argv);

    for (int64_t i = 0; i < 4; i++) {
        const double error = cases_value(text, "error", i);
        if (!(error <= BOUND)) {
            fail_msg("%u ranks: tensor %lld is wrong by %g", ranks, (long long)i, error);
        }
    }
    const bool chosen = cases_value(text, "chosen", 0) > 0;
    free(text);
    return chosen;
}

/* More ranks than heads, numbers that do not divide each other, heads that end within a node and
 * between two; the same bits the second time. */
static void ranks_share_heads(void **state)
{
    (void)state;
    expect_exact(2, CASE("heads", "lengths=41,1,90", "heads=3", "mask=2"));
    expect_exact(4, CASE("heads", "lengths=41,1,90", "heads=5", "mask=2", "placement=2"));
    expect_exact(7, CASE("heads", "lengths=67,31", "heads=3", "mask=3"));
    expect_exact(9, CASE("heads", "lengths=67,31", "heads=2", "mask=4"));
    expect_exact(9, CASE("heads", "lengths=75", "heads=4"));
    expect_exact(6, CASE("heads", "lengths=2,1", "heads=1"));
}

/* Runs of a causal sequence are uneven work, and heads even it out; what is short is not worth the
 * wait. */
static void a_layer_goes_the_faster_way(void **state)
{
    (void)state;
    assert_true(expect_exact(
        4, CASE("heads", "lengths=3000", "heads=5", "head_dim=64", "mask=2", "placement=1")));
    assert_false(expect_exact(
        4, CASE("heads", "lengths=3000", "heads=5", "head_dim=64", "mask=2", "placement=2")));
    assert_false(expect_exact(
        4, CASE("heads", "lengths=50", "heads=5", "head_dim=64", "mask=2", "placement=1")));
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(ranks_share_heads),
        cmocka_unit_test(a_layer_goes_the_faster_way),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("cases of heads", tests, start, cases_stop);
}
