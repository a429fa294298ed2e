#include "client/trainer/output/progress.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "proto/text_file.h"

#define BAR_WIDTH 20
#define LINE_BYTES 8192

/* `seqctl run` stands between us and the terminal, and says whether there is one. */
static bool on_terminal(void)
{
    const char *told = getenv("SEQSYNC_PROGRESS");

    return told ? strcmp(told, "1") == 0 : isatty(STDERR_FILENO) == 1;
}

void progress_init(struct progress *progress, bool shown, int64_t steps, int64_t tokens)
{
    *progress = (struct progress){.shown = shown,
                                  .terminal = on_terminal(),
                                  .steps = steps,
                                  .tokens = tokens,
                                  .every = steps > 20 ? steps / 20 : 1};
}

void progress_step(struct progress *progress, const struct progress_step *step)
{
    char bar[BAR_WIDTH + 1];
    double seconds = (double)(step->step_ns ? step->step_ns : 1) * 1e-9;
    double waiting = 100.0 * (double)step->wait_ns * 1e-9 / seconds;
    int64_t full = progress->steps ? step->done * BAR_WIDTH / progress->steps : BAR_WIDTH;

    if (!progress->shown) {
        return;
    }
    if (!progress->terminal) {
        if (step->done % progress->every == 0 || step->done == progress->steps ||
            !progress->begun) {
            progress->begun = true;
            fprintf(stderr,
                    "step %" PRId64 "/%" PRId64
                    "  loss %.4f  lr %.2e  %.0f tokens/s  waiting %.1f %%\n",
                    step->done, progress->steps, step->loss, step->rate,
                    (double)progress->tokens / seconds, waiting);
        }
        return;
    }
    memset(bar, '.', BAR_WIDTH);
    memset(bar, '#', (size_t)(full < BAR_WIDTH ? full : BAR_WIDTH));
    bar[BAR_WIDTH] = '\0';
    fprintf(stderr,
            "\r[%s] %" PRId64 "/%" PRId64 "  loss %.4f  %.0f tokens/s  waiting %.1f %%\033[K", bar,
            step->done, progress->steps, step->loss, (double)progress->tokens / seconds, waiting);
}

__attribute__((format(printf, 2, 0))) static void say(const struct progress *progress,
                                                      const char *format, va_list arguments)
{
    char line[LINE_BYTES];
    char escaped[LINE_BYTES];

    vsnprintf(line, sizeof(line), format, arguments);
    fprintf(stderr, "%s%s\n", progress->shown && progress->terminal ? "\r\033[K" : "",
            text_escape(escaped, sizeof(escaped), line));
}

void progress_say(struct progress *progress, const char *format, ...)
{
    va_list arguments;

    if (progress->shown) {
        va_start(arguments, format);
        say(progress, format, arguments);
        va_end(arguments);
    }
}

void progress_warn(struct progress *progress, const char *format, ...)
{
    va_list arguments;

    va_start(arguments, format);
    say(progress, format, arguments);
    va_end(arguments);
}

void progress_end(struct progress *progress)
{
    if (progress->shown && progress->terminal) {
        fputc('\n', stderr);
    }
}
