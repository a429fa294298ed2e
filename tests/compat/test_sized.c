/* sized_read(), compiled against headers in which grow.sed has appended a field to each struct. */
#include "client/lib/sized.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <seqsync/plan.h>

#define FIRST 48 /* sizeof(struct seqsync_attestation) in release 0.10 */

static char why[256];

/* Reads a struct of @size that has nonzero bytes everywhere, also beyond that size. */
static bool read_size(size_t size, struct seqsync_attestation *ret)
{
    struct seqsync_attestation given;

    memset(&given, 0x11, sizeof(given));
    memset(ret, 0x22, sizeof(*ret));
    given.size = size;
    return sized_read(SIZED_ATTESTATION, ret, &given, why, sizeof(why));
}

static void case_missing_fields_read_as_zero(void **state)
{
    struct seqsync_attestation own;

    (void)state;
    assert_true(read_size(FIRST, &own));
    assert_int_equal(own.size, sizeof(own));
    assert_memory_equal(&own.loss, "\x11\x11\x11\x11\x11\x11\x11\x11", sizeof(own.loss));
    assert_int_equal(own.appended, 0);
}

static void case_appended_fields_are_read(void **state)
{
    struct seqsync_attestation own;

    (void)state;
    assert_true(read_size(sizeof(own), &own));
    assert_int_equal(own.appended, 0x1111111111111111);
}

static void case_other_sizes_are_rejected_with_their_numbers(void **state)
{
    struct seqsync_attestation own;
    const size_t sizes[] = {0, FIRST - 8, FIRST + 1, sizeof(own) + 8, SIZE_MAX};
    char expected[sizeof(why)];

    (void)state;
    for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
        assert_false(read_size(sizes[i], &own));
        snprintf(expected, sizeof(expected),
                 "seqsync_attestation.size is %zu, but this library accepts multiples of 8 from %d "
                 "to %zu;",
                 sizes[i], FIRST, sizeof(own));
        assert_memory_equal(why, expected, strlen(expected));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(case_missing_fields_read_as_zero),
        cmocka_unit_test(case_appended_fields_are_read),
        cmocka_unit_test(case_other_sizes_are_rejected_with_their_numbers)};

    return cmocka_run_group_tests(tests, NULL, NULL);
}
