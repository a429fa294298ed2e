/* seqsync-trainer: one rank of a video diffusion training, see trainer.h. */
#include <signal.h>
#include <stdio.h>
#include <sysexits.h>

#include <seqsync/version.h>

#include "client/trainer/options.h"
#include "client/trainer/stop.h"
#include "client/trainer/trainer.h"
#include "proto/text_file.h"

static struct options arg_options;

static void say_error(const char *what, const char *why, const char *hint)
{
    char lines[3][4 * sizeof(((struct failure *)0)->why)];

    fprintf(stderr, "error: %s\n  %s\n  try: %s\n", text_escape(lines[0], sizeof(*lines), what),
            text_escape(lines[1], sizeof(*lines), why),
            text_escape(lines[2], sizeof(*lines), hint));
}

/* Sets *ret_done when there is nothing to run. */
static int parse_argv(int argc, char **argv, bool *ret_done)
{
    char reason[OPTIONS_REASON_BYTES];

    *ret_done = true;
    switch (options_parse(&arg_options, argc, argv, reason)) {
    case OPTIONS_HELP:
        fputs(options_help(), stdout);
        return EX_OK;
    case OPTIONS_VERSION:
        printf("seqsync-trainer %s\n", seqsync_version());
        return EX_OK;
    case OPTIONS_USAGE:
        say_error("cannot read the command line", reason, "seqsync-trainer --help");
        return EX_USAGE;
    case OPTIONS_RUN:
        break;
    }
    *ret_done = false;
    return EX_OK;
}

int main(int argc, char **argv)
{
    struct trainer trainer;
    bool done;
    int r = parse_argv(argc, argv, &done);

    if (done) {
        return r;
    }
    r = trainer_init(&trainer, &arg_options);
    if (r == 0) {
        r = trainer_run(&trainer);
    }
    if (r != 0 && r < 128) {
        say_error(trainer.failure.what, trainer.failure.why, trainer.failure.hint);
        /* Without a cause, an elastic job would wait for a replacement that fails likewise. */
        if (arg_options.min_ranks && !trainer.failure.status) {
            seqsync_session_leave(trainer.session, trainer.failure.what);
        }
    }
    /* After an abandoned step, the others would wait for this worker. */
    if (arg_options.min_ranks && stop_signal() &&
        trainer.failure.status == SEQSYNC_ERR_JOB_FAILED &&
        (stop_signal() == SIGINT || trainer.world_size <= arg_options.min_ranks)) {
        seqsync_session_leave(trainer.session, "it was stopped by a signal");
    }
    trainer_deinit(&trainer);
    /* A shell ends its loop or script only if Ctrl-C has killed the command. */
    if (r == 128 + SIGINT && stop_signal() == SIGINT) {
        signal(SIGINT, SIG_DFL);
        raise(SIGINT);
    }
    return r;
}
