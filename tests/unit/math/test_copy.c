#include "daemon/math/copy.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdint.h>
#include <string.h>

#define BYTES_MAX ((size_t)300) /* some lines and a rest */
#define GUARD ((size_t)64)

static void it_copies_all_and_no_more(void **state)
{
    uint8_t from[BYTES_MAX + GUARD], to[BYTES_MAX + 2 * GUARD], wanted[sizeof(to)];

    (void)state;
    for (size_t i = 0; i < sizeof(from); i++) {
        from[i] = (uint8_t)(i * 7 + 1);
    }
    for (size_t bytes = 0; bytes <= BYTES_MAX; bytes++) {
        const size_t skip = bytes % GUARD; /* neither end need be aligned */
        memset(to, 0xee, sizeof(to));
        memset(wanted, 0xee, sizeof(wanted));
        const size_t place = GUARD - skip / 2;
        memcpy(wanted + place, from + skip, bytes);
        copy_cold(to + place, from + skip, bytes);
        assert_memory_equal(to, wanted, sizeof(to));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(it_copies_all_and_no_more),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
