#include "client/trainer/kernels/blas.h"

#include <cblas.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <strings.h>

/* Only a build of OpenBLAS for several processors has these, and not every such build exports them.
 */
void gotoblas_dynamic_init(void) __attribute__((weak));
void gotoblas_dynamic_quit(void) __attribute__((weak));

/* OpenBLAS's name for the kernels that this processor should run; NULL without AVX2. */
static const char *fitting_core(void)
{
#if defined(__x86_64__)
    if (__builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("avx512bw") &&
        __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512cd")) {
        return "SkylakeX";
    }
    if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma")) {
        return "Haswell";
    }
#endif
    return NULL;
}

static bool has_fallen_back(void)
{
    return strcasecmp(openblas_get_corename(), "Prescott") == 0;
}

void blas_avoid_fallback(void)
{
    const char *core = fitting_core();

    if (!core || !has_fallen_back() || getenv("OPENBLAS_CORETYPE")) {
        return;
    }
    if (gotoblas_dynamic_init && gotoblas_dynamic_quit &&
        setenv("OPENBLAS_CORETYPE", core, 1) == 0) {
        gotoblas_dynamic_quit();
        gotoblas_dynamic_init();
        unsetenv("OPENBLAS_CORETYPE");
    }
    if (has_fallen_back()) {
        fprintf(stderr,
                "warning: OpenBLAS uses its slow SSE3 kernels on this processor; set "
                "OPENBLAS_CORETYPE=%s or install a newer OpenBLAS\n",
                core);
    }
}
