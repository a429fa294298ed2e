/* The option --watch: repeats a query until seqctl is interrupted. */
#include "client/ctl/query/query.h"

#include <time.h>
#include <unistd.h>

int watch_run(struct ctl *ctl, int (*run)(struct ctl *ctl, struct error *error),
              struct error *error)
{
    const bool screen = isatty(fileno(ctl->out)) &&
                        (ctl->format == CTL_TABLE || ctl->format == CTL_WIDE) && !ctl->json;
    static char buffer[1 << 16];

    /* A screen is drawn with one write, so that it does not flicker. */
    (void)setvbuf(ctl->out, buffer, _IOFBF, sizeof(buffer));
    ctl->err = screen ? ctl->out : ctl->err;
    for (;;) {
        *error = (struct error){.exit_status = EX_OK};
        (void)fputs(screen ? "\033[H\033[J" : "", ctl->out);
        const int status = run(ctl, error);
        /* A daemon may return, and a job may start. */
        if (status == EX_USAGE || status == EX_NOPERM || status == EX_PROTOCOL) {
            return status;
        }
        if (error->exit_status != EX_OK) {
            error_print(ctl, error);
        }
        *error = (struct error){.exit_status = EX_OK};
        (void)fputs(screen || ctl->json || ctl->quiet || ctl->format == CTL_CSV ? "" : "\n",
                    ctl->out);
        ctl->no_headers |= ctl->format == CTL_CSV;
        if (fflush(ctl->out) != 0) {
            return status; /* main() reports it */
        }
        (void)nanosleep(&(struct timespec){.tv_sec = 1}, NULL);
    }
}
