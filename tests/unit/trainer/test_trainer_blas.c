/* The trainer's way around OpenBLAS's SSE3 fallback. */
#include "client/trainer/kernels/blas.h"

#include <cblas.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdlib.h>

#include <cmocka.h>

void gotoblas_dynamic_init(void) __attribute__((weak));
void gotoblas_dynamic_quit(void) __attribute__((weak));

static bool has_avx2(void)
{
#if defined(__x86_64__)
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
#else
    return false;
#endif
}

static void a_fallback_is_left_unless_the_user_chose_it(void **state)
{
    const float a[] = {1, 2, 3, 4};
    float c[4] = {0};

    (void)state;
    if (!has_avx2() || !gotoblas_dynamic_init || !gotoblas_dynamic_quit) {
        print_message("skipped: needs AVX2 and an OpenBLAS that chooses its kernels at run time\n");
        skip();
        return;
    }
    assert_int_equal(setenv("OPENBLAS_CORETYPE", "Prescott", 1), 0);
    gotoblas_dynamic_quit();
    gotoblas_dynamic_init();
    blas_avoid_fallback();
    assert_string_equal(openblas_get_corename(), "Prescott");

    assert_int_equal(unsetenv("OPENBLAS_CORETYPE"), 0);
    blas_avoid_fallback();
    assert_string_not_equal(openblas_get_corename(), "Prescott");
    assert_null(getenv("OPENBLAS_CORETYPE"));
    cblas_sgemm(CblasRowMajor, CblasNoTrans, CblasNoTrans, 2, 2, 2, 1, a, 2, a, 2, 0, c, 2);
    assert_true(c[0] == 7 && c[1] == 10 && c[2] == 15 && c[3] == 22);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_fallback_is_left_unless_the_user_chose_it)};

    return cmocka_run_group_tests(tests, NULL, NULL);
}
