/*
 * For LD_PRELOAD: a kernel without pidfd_open() that reports pages of 64 KiB. Such a kernel would
 * round MADV_DONTNEED up to whole pages and zero unrelated memory, so a partial page aborts.
 */
#include <dlfcn.h>
#include <errno.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#define PAGE_BYTES 65536

/* Stores the C library's function @name in the function pointer at @ret. */
static void find_next(const char *name, void *ret)
{
    void *function = dlsym(RTLD_NEXT, name);

    memcpy(ret, &function, sizeof(function));
}

long sysconf(int name)
{
    long (*next)(int);

    find_next("sysconf", &next);
    return name == _SC_PAGESIZE ? PAGE_BYTES : next(name);
}

long syscall(long sysno, ...)
{
    long (*next)(long, ...);
    long words[6];
    va_list args;

    if (sysno == SYS_pidfd_open) {
        errno = ENOSYS;
        return -1;
    }
    va_start(args, sysno);
    for (int i = 0; i < 6; i++) {
        words[i] = va_arg(args, long);
    }
    va_end(args);
    find_next("syscall", &next);
    return next(sysno, words[0], words[1], words[2], words[3], words[4], words[5]);
}

int madvise(void *addr, size_t len, int advice)
{
    if (advice == MADV_DONTNEED && ((uintptr_t)addr | len) % PAGE_BYTES != 0) {
        (void)fprintf(stderr, "MADV_DONTNEED of %zu bytes at %p is not whole pages\n", len, addr);
        abort();
    }
    return (int)syscall(SYS_madvise, addr, len, advice);
}
