#include "tests/fault/oom/test_oom.h"

#include <errno.h>
#include <stdatomic.h>
#include <stddef.h>

void *__real_malloc(size_t size);
void *__real_calloc(size_t count, size_t size);
void *__real_realloc(void *old, size_t size);
int __real_posix_memalign(void **ret, size_t alignment, size_t size);
void __real_free(void *block);
int __real_memfd_create(const char *name, unsigned int flags);
void *__wrap_malloc(size_t size);
void *__wrap_calloc(size_t count, size_t size);
void *__wrap_realloc(void *old, size_t size);
int __wrap_posix_memalign(void **ret, size_t alignment, size_t size);
void __wrap_free(void *block);
int __wrap_memfd_create(const char *name, unsigned int flags);

static atomic_uint left; /* allocations until one fails; 0 = disarmed */
static atomic_bool struck;
static _Atomic int64_t live;

void oom_arm(uint32_t n)
{
    atomic_store(&struck, false);
    atomic_store(&left, n);
}

bool oom_has_struck(void)
{
    return atomic_load(&struck);
}

int64_t oom_live(void)
{
    return atomic_load(&live);
}

/* Whether the allocation at hand fails. */
static bool fails(void)
{
    unsigned int n = atomic_load(&left);

    while (n > 0 && !atomic_compare_exchange_weak(&left, &n, n - 1)) {
    }
    if (n == 1) {
        atomic_store(&struck, true);
    }
    return n == 1;
}

static void *counted(void *block)
{
    if (block != NULL) {
        atomic_fetch_add(&live, 1);
    }
    return block;
}

void *__wrap_malloc(size_t size)
{
    return fails() ? NULL : counted(__real_malloc(size));
}

void *__wrap_calloc(size_t count, size_t size)
{
    return fails() ? NULL : counted(__real_calloc(count, size));
}

void *__wrap_realloc(void *old, size_t size)
{
    if (fails()) {
        return NULL;
    }
    void *block = __real_realloc(old, size);
    return old == NULL ? counted(block) : block;
}

int __wrap_posix_memalign(void **ret, size_t alignment, size_t size)
{
    if (fails()) {
        return ENOMEM;
    }
    const int r = __real_posix_memalign(ret, alignment, size);
    if (r == 0) {
        counted(*ret);
    }
    return r;
}

void __wrap_free(void *block)
{
    if (block != NULL) {
        atomic_fetch_sub(&live, 1);
    }
    __real_free(block);
}

/* Shared memory counts as an allocation, too. */
int __wrap_memfd_create(const char *name, unsigned int flags)
{
    if (fails()) {
        errno = ENOMEM;
        return -1;
    }
    return __real_memfd_create(name, flags);
}
