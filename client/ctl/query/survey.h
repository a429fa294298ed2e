/* The jobs of all daemons that a command concerns. */
#ifndef SEQSYNC_CTL_SURVEY_H
#define SEQSYNC_CTL_SURVEY_H

#include "client/ctl/common/ask.h"
#include "client/ctl/common/find.h"

struct survey_job {
    const Seqsync__Admin__Job *job;
    const char *admin; /* the endpoint of its daemon */
};

struct survey {
    struct survey_job *jobs;
    size_t job_count;
    const char **unanswered; /* endpoints */
    size_t unanswered_count;
    struct survey_daemon *daemons;
    size_t daemon_count;
    struct found_daemons found;
};

/*
 * Asks ctl->admin or, with ctl->asks_all, the service and the private daemons, within one timeout.
 * Warns of those that do not answer, and fails if none does. The caller calls survey_deinit() in
 * both cases.
 */
int survey_init(struct survey *survey, const struct ctl *ctl, struct error *error);
void survey_deinit(struct survey *survey);

#endif
