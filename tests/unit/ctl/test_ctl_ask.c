/* Asking a daemon that is stopped: the answer to the user comes in time all the same. */
#include "tests/support/proc.h"
#include "tests/support/tmp.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#define SOON_MS 30000
#define CALLERS_MAX 64

/* A socket whose queue of callers is full, as that of a stopped daemon comes to be. */
struct fixture {
    struct tmp tmp;
    char path[TMP_PATH_MAX];
    int listener;
    int callers[CALLERS_MAX];
    int count;
};

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    tmp_make(&f->tmp);
    tmp_file(&f->tmp, f->path, "admin");
    snprintf(address.sun_path, sizeof(address.sun_path), "%.100s", f->path);
    f->listener = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    assert_int_equal(bind(f->listener, (struct sockaddr *)&address, sizeof(address)), 0);
    assert_int_equal(listen(f->listener, 1), 0);
    for (;;) {
        int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
        assert_in_range(f->count, 0, CALLERS_MAX - 1);
        f->callers[f->count++] = fd;
        if (connect(fd, (struct sockaddr *)&address, sizeof(address))) {
            assert_int_equal(errno, EAGAIN);
            break;
        }
    }
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    for (int i = 0; i < f->count; i++) {
        close(f->callers[i]);
    }
    close(f->listener);
    tmp_remove(&f->tmp);
    free(f);
    return 0;
}

static void full_queue_of_callers_is_a_timeout(void **state)
{
    struct fixture *f = *state;
    char *out = NULL;
    uint64_t began_ms = proc_now_ms();
    const char *const argv[] = {SEQCTL, "--admin", f->path, "--timeout", "300ms", "status", NULL};
    assert_int_equal(proc_run(argv, SOON_MS, &out), 69);
    assert_non_null(strstr(out, "did not answer (TIMEOUT)"));
    assert_non_null(strstr(out, "nothing within 0.3 s"));
    assert_true(proc_now_ms() - began_ms >= 300);
    free(out);
}

static void shortest_timeout_does_not_wait_for_ever(void **state)
{
    struct fixture *f = *state;
    const char *const argv[] = {SEQCTL, "--admin", f->path, "--timeout", "1ns", "status", NULL};
    assert_int_equal(proc_run(argv, SOON_MS, NULL), 69);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(full_queue_of_callers_is_a_timeout, setup, teardown),
        cmocka_unit_test_setup_teardown(shortest_timeout_does_not_wait_for_ever, setup, teardown),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
