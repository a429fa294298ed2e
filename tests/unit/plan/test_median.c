#include "daemon/plan/measure/median.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdlib.h>
#include <string.h>

#define COUNT_MOST 40

static int compare(const void *a, const void *b)
{
    const double x = *(const double *)a, y = *(const double *)b;

    return (x > y) - (x < y);
}

/* Of few different values and of many. */
static void each_place_has_the_value_that_sorting_puts_there(void **state)
{
    double values[COUNT_MOST], sorted[COUNT_MOST], again[COUNT_MOST];
    uint32_t random = 1;

    (void)state;
    for (uint32_t count = 1; count <= COUNT_MOST; count++) {
        for (uint32_t kinds = 1; kinds <= 1000; kinds *= 10) {
            for (uint32_t i = 0; i < count; i++) {
                random = random * 1664525 + 1013904223;
                values[i] = (double)((random >> 8) % kinds);
            }
            memcpy(sorted, values, sizeof(values));
            qsort(sorted, count, sizeof(double), compare);
            for (uint32_t at = 0; at < count; at++) {
                memcpy(again, values, sizeof(values));
                assert_true(median_select(again, count, at) == sorted[at]);
                qsort(again, count, sizeof(double), compare);
                assert_memory_equal(again, sorted, count * sizeof(double));
            }
            assert_true(median_of(values, count) ==
                        (sorted[(count - 1) / 2] + sorted[count / 2]) / 2);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_place_has_the_value_that_sorting_puts_there),
    };

    return cmocka_run_group_tests_name("median", tests, NULL, NULL);
}
