#include "daemon/host/tcp.h"

#include "tests/support/tmp.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdint.h>

static void connections_forget_only_if_the_kernel_says_so(void **state)
{
    static const struct {
        const char *text;
        bool forgets;
    } cases[] = {{"1\n", true}, {"0\n", false}, {"", false}, {"?\n", false}};
    struct tmp tmp;
    char path[TMP_PATH_MAX];

    (void)state;
    tmp_make(&tmp);
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        tmp_write(&tmp, path, "tcp_slow_start_after_idle", cases[i].text);
        assert_int_equal(tcp_forgets_when_idle(path), cases[i].forgets);
    }
    assert_false(tcp_forgets_when_idle(tmp_file(&tmp, path, "missing")));
    tmp_remove(&tmp);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(connections_forget_only_if_the_kernel_says_so),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
