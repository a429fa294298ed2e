#include "daemon/math/kernel.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#if defined(__x86_64__)
#include <cpuid.h>
#include <immintrin.h>
#endif

static const struct kernel *const kernels[] = {
    &kernel_portable,
#if defined(__x86_64__)
    &kernel_avx2,
    &kernel_avx512,
#endif
};

const struct kernel *const *kernel_list(size_t *ret_count)
{
    *ret_count = sizeof(kernels) / sizeof(kernels[0]);
    return kernels;
}

const struct kernel *kernel_choose(const char *wanted, size_t vector_bytes_max)
{
    const struct kernel *best = kernels[0];

    for (size_t i = 0; i < sizeof(kernels) / sizeof(kernels[0]); i++) {
        if (!kernels[i]->runs_here()) {
            continue;
        }
        if (wanted != NULL && strcmp(wanted, kernels[i]->name) == 0) {
            return kernels[i];
        }
        if (kernels[i]->vector_bytes <= vector_bytes_max) {
            best = kernels[i];
        }
    }
    return best;
}

/*
 * Intel's server processors before Ice Lake lower their clock for instructions of 512 bits, and
 * keep it low for a while: also for the TCP that runs between two of our frames. They are those
 * with AVX-512 but without VBMI, which holds in a virtual machine that hides the model, too.
 */
size_t kernel_vector_bytes_max(enum kernel_use use)
{
#if defined(__x86_64__)
    if (use == KERNEL_BESIDE_TCP && !__builtin_cpu_supports("avx512vbmi")) {
        return 32;
    }
#else
    (void)use;
#endif
    return SIZE_MAX;
}

const struct kernel *kernel_chosen(enum kernel_use use)
{
    /* Lanes may choose at the same time; they choose the same. */
    static _Atomic(const struct kernel *) chosen[KERNEL_USES_N];
    const struct kernel *now = atomic_load_explicit(&chosen[use], memory_order_acquire);

    if (now == NULL) {
        now = kernel_choose(getenv("SEQSYNC_KERNELS"), kernel_vector_bytes_max(use));
        atomic_store_explicit(&chosen[use], now, memory_order_release);
    }
    return now;
}

struct kernel_how kernel_divide_by(int64_t divisor)
{
    struct kernel_how how = {.divisor = (double)divisor, .scale = KERNEL_SCALE_NONE};

    if (divisor != 1) {
        how.reciprocal = 1.0 / how.divisor;
        how.scale =
            divisor <= KERNEL_RECIPROCAL_MAX ? KERNEL_SCALE_RECIPROCAL : KERNEL_SCALE_DIVIDE;
    }
    return how;
}

void kernel_fence(void)
{
#if defined(__x86_64__)
    _mm_sfence();
#else
    atomic_thread_fence(memory_order_release);
#endif
}

bool kernel_has_f16c(void)
{
#if defined(__x86_64__)
    unsigned int a, b, c, d;

    return __get_cpuid(1, &a, &b, &c, &d) != 0 && (c & bit_F16C) != 0;
#else
    return false;
#endif
}
