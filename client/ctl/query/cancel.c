/* The verb `cancel`: ends a job, and waits until it has ended. */
#include "client/ctl/common/ask.h"
#include "client/ctl/common/show.h"
#include "client/ctl/query/jobs.h"
#include "client/ctl/query/query.h"
#include "client/ctl/query/select.h"

#include <string.h>
#include <time.h>

#define POLL_NS 50000000

/* A forming job has no number yet, and one that started meanwhile is cancelled too. */
static bool is_listed(const Seqsync__Admin__Answer *answer, const Seqsync__Admin__Job *cancelled)
{
    for (size_t i = 0; i < answer->n_jobs; i++) {
        const Seqsync__Admin__Job *job = answer->jobs[i];
        const bool same = cancelled->id != 0 ? job->id == cancelled->id
                                             : strcmp(job->name, cancelled->name) == 0 &&
                                                   job->age_seconds >= cancelled->age_seconds;
        if (job_is_live(job) && same) {
            return true;
        }
    }
    return false;
}

static int wait_for_end(const struct ctl *ctl, const Seqsync__Admin__Job *job, struct error *error)
{
    bool asked_again = false;

    for (uint64_t waited_ns = 0; waited_ns <= ctl->timeout_ns; waited_ns += POLL_NS) {
        struct ask ask = ASK_NULL;
        const int status =
            ask_daemon(&ask, ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS, NULL, error);
        const bool listed = status == EX_OK && is_listed(ask.answer, job);
        ask_deinit(&ask);
        if (status == EX_UNAVAILABLE && strcmp(error->code, "UNREACHABLE") == 0) {
            *error = (struct error){.exit_status = EX_OK}; /* private daemons end with their job */
            return EX_OK;
        }
        /* A question that reaches such a daemon as it exits gets no answer. */
        if (status == EX_UNAVAILABLE && !asked_again) {
            *error = (struct error){.exit_status = EX_OK};
            asked_again = true;
            continue;
        }
        if (!listed) {
            return status;
        }
        (void)nanosleep(&(struct timespec){.tv_nsec = POLL_NS}, NULL);
    }
    error_set(error, EX_TEMPFAIL, "TIMEOUT", "job %s has not ended yet", job->name);
    return error_hint(error, "seqctl status, to see whether the coordinator is reachable");
}

static int cancel_by_name(struct ctl *ctl, struct error *error)
{
    struct ask ask = ASK_NULL;
    int status =
        ask_daemon(&ask, ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_CANCEL, ctl->words[0], error);

    if (status == EX_OK && ask.answer->n_jobs != 1) {
        status = error_set(error, EX_PROTOCOL, "PROTOCOL", "the answer holds no job");
    }
    if (status == EX_OK) {
        status = wait_for_end(ctl, ask.answer->jobs[0], error);
    }
    if (status == EX_OK && ctl->json) {
        status = show_json(
            ctl, json_pack("{s:s, s:s}", "schema", "seqctl.cancel/1", "job", ctl->words[0]), error);
    } else if (status == EX_OK && !ctl->quiet) {
        (void)fprintf(ctl->out, "job %s is cancelled\n", ctl->words[0]);
    }
    ask_deinit(&ask);
    return status;
}

int cancel_run(struct ctl *ctl, struct error *error)
{
    const int status = show_check_format(ctl, "cancel", error);

    return status != EX_OK ? status : select_job(ctl, SELECT_TO_END, cancel_by_name, error);
}
