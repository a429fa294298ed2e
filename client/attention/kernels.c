#include "client/attention/kernels.h"

#include <pthread.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#if defined(__x86_64__)
#include <cpuid.h>
#endif

static pthread_once_t kernels_once = PTHREAD_ONCE_INIT;
static const struct kernels *kernels_chosen;

#if defined(__x86_64__)
/* Not every compiler's __builtin_cpu_supports() knows F16C. */
static bool has_f16c(void)
{
    unsigned eax, ebx, ecx, edx;

    return __get_cpuid(1, &eax, &ebx, &ecx, &edx) && (ecx & bit_F16C);
}
#endif

/* On Intel's processors the bf16 dot product is reported to be slower than f32 multiply-adds. */
static bool prefers_bf16(void)
{
#if defined(__x86_64__)
    return __builtin_cpu_is("amd");
#else
    return false;
#endif
}

const struct kernels *kernels_find(const char *name)
{
#if defined(__x86_64__)
    if (strcmp(name, kernels_avx512_bf16.name) == 0 && __builtin_cpu_supports("avx512f") &&
        __builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512bf16")) {
        return &kernels_avx512_bf16;
    }
    if (strcmp(name, kernels_avx512.name) == 0 && __builtin_cpu_supports("avx512f")) {
        return &kernels_avx512;
    }
    if (strcmp(name, kernels_avx2.name) == 0 && __builtin_cpu_supports("avx2") &&
        __builtin_cpu_supports("fma") && has_f16c()) {
        return &kernels_avx2;
    }
#endif
    if (strcmp(name, kernels_portable.name) == 0) {
        return &kernels_portable;
    }
    return NULL;
}

static void kernels_choose(void)
{
    static const char *const by_width[] = {"avx512", "avx2", "portable"};
    const char *asked = getenv("SEQSYNC_KERNELS");

    kernels_chosen = asked ? kernels_find(asked) : NULL;
    if (!kernels_chosen && prefers_bf16()) {
        kernels_chosen = kernels_find("avx512bf16");
    }
    if (kernels_chosen && kernels_chosen->bf16 && !kernels_bf16_agree(kernels_chosen)) {
        fprintf(stderr,
                "seqsync: the %s attention kernels failed their self-test and are not used\n",
                kernels_chosen->name);
        kernels_chosen = NULL;
    }
    for (size_t i = 0; !kernels_chosen; i++) {
        kernels_chosen = kernels_find(by_width[i]);
    }
}

const struct kernels *kernels_get(void)
{
    pthread_once(&kernels_once, kernels_choose);
    return kernels_chosen;
}
