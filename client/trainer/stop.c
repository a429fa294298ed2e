#include "client/trainer/stop.h"

#include <signal.h>
#include <stdatomic.h>
#include <stddef.h>
#include <time.h>

#define REPEAT_MS 1000 /* launchers forward a Ctrl-C that the terminal has sent too */
#define OVERDUE_MS 4000

static atomic_int caught;
static atomic_llong caught_ms;

static long long now_ms(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000LL + now.tv_nsec / 1000000;
}

static void on_signal(int number)
{
    if (!caught) {
        caught_ms = now_ms();
        caught = number;
        signal(SIGPIPE, SIG_IGN); /* the same signal may end the reader of our output */
    } else if (number == SIGINT && now_ms() - caught_ms >= REPEAT_MS) {
        signal(SIGINT, SIG_DFL);
        raise(SIGINT);
    }
}

void stop_catch(void)
{
    static const int numbers[] = {SIGINT, SIGTERM};
    struct sigaction action = {.sa_handler = on_signal, .sa_flags = SA_RESTART};

    sigfillset(&action.sa_mask);
    for (size_t i = 0; i < sizeof(numbers) / sizeof(*numbers); i++) {
        struct sigaction before;

        if (sigaction(numbers[i], NULL, &before) == 0 && before.sa_handler != SIG_IGN) {
            sigaction(numbers[i], &action, NULL);
        }
    }
}

int stop_signal(void)
{
    return caught;
}

bool stop_is_overdue(void)
{
    return caught && now_ms() - caught_ms >= OVERDUE_MS;
}
