/* The command `metrics`: the text that the daemon's HTTP endpoint serves. */
#include "proto/metrics.h"
#include "client/ctl/common/ask.h"
#include "client/ctl/doctor/doctor.h"

int metrics_run(struct ctl *ctl, struct error *error)
{
    struct ask asks[METRICS_QUESTIONS] = {ASK_NULL};
    int status = EX_OK;

    if (ctl->json || (ctl->format != CTL_TABLE && ctl->format != CTL_WIDE)) {
        error_set(error, EX_USAGE, "USAGE", "seqctl metrics prints only Prometheus' text format");
        return error_hint(error, "seqctl status --json, nodes --json or jobs --json");
    }
    /* All answers first: a failure must not leave half of the metrics on standard output. */
    for (size_t i = 0; i < METRICS_QUESTIONS && status == EX_OK; i++) {
        status = ask_daemon(&asks[i], ctl, metrics_questions[i], NULL, error);
    }
    for (size_t i = 0; i < METRICS_QUESTIONS; i++) {
        if (status == EX_OK && !ctl->quiet) {
            metrics_write(ctl->out, asks[i].answer);
        }
        ask_deinit(&asks[i]);
    }
    return status;
}
