#include "client/ctl/query/survey.h"

#include "client/ctl/query/groups.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define THREADS_MAX 32 /* each needs about ten descriptors */

struct survey_daemon {
    struct ctl ctl;
    bool is_alone;
    struct ask nodes; /* unless it is alone, or refuses */
    struct ask jobs;
    struct error error;
};

static void *ask_one(void *argument)
{
    struct survey_daemon *daemon = argument;
    struct error unused;
    const int status = ask_daemon(&daemon->jobs, &daemon->ctl,
                                  SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS, NULL, &daemon->error);

    if (status == EX_OK && !daemon->is_alone) {
        (void)ask_daemon(&daemon->nodes, &daemon->ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_NODES,
                         NULL, &unused);
    }
    return NULL;
}

/* Asks them together, since each suspended daemon takes the whole timeout. */
static void ask_all(struct survey_daemon *daemons, size_t count)
{
    pthread_t threads[THREADS_MAX];
    size_t running = 0;

    for (size_t i = 0; i < count; i++) {
        if (i + 1 < count && running < THREADS_MAX &&
            pthread_create(&threads[running], NULL, ask_one, &daemons[i]) == 0) {
            running++;
            continue;
        }
        (void)ask_one(&daemons[i]);
        while (running > 0) {
            (void)pthread_join(threads[--running], NULL);
        }
    }
}

/* A launch may have several nodes on one host, which all list its jobs. */
static bool is_same_cluster(const Seqsync__Admin__Answer *a, const Seqsync__Admin__Answer *b)
{
    return a != NULL && b != NULL && a->n_nodes > 1 && b->n_nodes > 1 &&
           strcmp(a->nodes[0]->endpoint, b->nodes[0]->endpoint) == 0;
}

/* False if out of memory. */
static bool add_jobs(struct survey *survey, const struct survey_daemon *daemon)
{
    const Seqsync__Admin__Answer *answer = daemon->jobs.answer;

    for (const struct survey_daemon *other = survey->daemons; other < daemon; other++) {
        if (is_same_cluster(other->nodes.answer, daemon->nodes.answer)) {
            return true;
        }
    }
    struct survey_job *jobs =
        reallocarray(survey->jobs, survey->job_count + answer->n_jobs + 1, sizeof(*jobs));
    if (jobs == NULL) {
        return false;
    }
    survey->jobs = jobs;
    groups_sort(answer->jobs, answer->n_jobs);
    for (size_t i = 0; i < answer->n_jobs; i++) {
        jobs[survey->job_count++] = (struct survey_job){answer->jobs[i], daemon->ctl.admin};
    }
    return true;
}

/* False if out of memory. */
static bool list_daemons(struct survey *survey, const struct ctl *ctl)
{
    if (ctl->asks_all) {
        survey->found = find_private(true);
    }
    const size_t first_private = survey->found.count == 0 || find_service(ctl) ? 1 : 0;
    const size_t count = first_private + survey->found.count;

    survey->daemons = calloc(count, sizeof(*survey->daemons));
    survey->unanswered = calloc(count, sizeof(*survey->unanswered));
    if (survey->found.failed || survey->daemons == NULL || survey->unanswered == NULL) {
        return false;
    }
    survey->daemon_count = count;
    for (size_t i = 0; i < count; i++) {
        survey->daemons[i] = (struct survey_daemon){.ctl = *ctl, .is_alone = count == 1};
        if (i >= first_private) {
            survey->daemons[i].ctl.admin = survey->found.items[i - first_private].path;
        }
    }
    return true;
}

static int fail_for_memory(struct error *error)
{
    return error_set(error, EX_OSERR, "NO_MEMORY", "not enough memory for the list of jobs");
}

int survey_init(struct survey *survey, const struct ctl *ctl, struct error *error)
{
    *survey = (struct survey){0};
    if (!list_daemons(survey, ctl)) {
        return fail_for_memory(error);
    }
    ask_all(survey->daemons, survey->daemon_count);
    for (size_t i = 0; i < survey->daemon_count; i++) {
        const struct survey_daemon *daemon = &survey->daemons[i];
        if (daemon->jobs.answer != NULL) {
            if (!add_jobs(survey, daemon)) {
                return fail_for_memory(error);
            }
            continue;
        }
        survey->unanswered[survey->unanswered_count++] = daemon->ctl.admin;
        if (survey->unanswered_count == survey->daemon_count) {
            *error = daemon->error;
            return error->exit_status;
        }
        error_note(ctl, "warning", "%s%s", daemon->error.message,
                   strcmp(daemon->error.code, "TIMEOUT") == 0 ? "; its job may be suspended" : "");
    }
    return EX_OK;
}

void survey_deinit(struct survey *survey)
{
    for (size_t i = 0; i < survey->daemon_count; i++) {
        ask_deinit(&survey->daemons[i].jobs);
        ask_deinit(&survey->daemons[i].nodes);
    }
    free(survey->daemons);
    free(survey->jobs);
    free(survey->unanswered);
    free(survey->found.items);
}
