/*
 * Daemons know Slurm's ID only as the start of a job's name (client/lib/environment.c). The number
 * behind it may be a step, a port or torchrun's --rdzv-id.
 */
#include "client/ctl/query/select.h"

#include "client/ctl/query/groups.h"
#include "client/ctl/query/jobs.h"
#include "client/ctl/query/survey.h"

#include <string.h>
#include <sys/utsname.h>

#define DIGITS "0123456789"
#define RANDOM_DIGITS 12 /* that the Python package appends to a name on shared daemons */

enum word_kind {
    WORD_NAME,
    WORD_SLURM_JOB,   /* 123 */
    WORD_SLURM_STEP,  /* 123.4 */
    WORD_SLURM_ALIAS, /* 123_4 of an array, or 123+4 of a heterogeneous job */
};

struct matches {
    const struct survey_job *last;
    size_t count;
    char list[512]; /* the arguments that select each */
};

static enum word_kind kind_of(const char *word)
{
    const char *rest = word + strspn(word, DIGITS);

    if (rest == word) {
        return WORD_NAME;
    }
    if (rest[0] == '\0') {
        return WORD_SLURM_JOB;
    }
    if (rest[1] == '\0' || rest[1 + strspn(rest + 1, DIGITS)] != '\0') {
        return WORD_NAME;
    }
    if (rest[0] == '.') {
        return WORD_SLURM_STEP;
    }
    return rest[0] == '_' || rest[0] == '+' ? WORD_SLURM_ALIAS : WORD_NAME;
}

static bool has_name(const Seqsync__Admin__Job *job, const char *word)
{
    return strcmp(job->name, word) == 0;
}

/* The parts of a run do not count beside it. */
static bool has_id(const Seqsync__Admin__Job *job, const char *word)
{
    if (job->slurm_job_name[0] == '\0' || job->part_of[0] != '\0' ||
        strncmp(job->name, word, strlen(word)) != 0) {
        return false;
    }
    const char *rest = job->name + strlen(word);
    if (rest[0] == '-' && strspn(rest + 1, DIGITS "abcdef") == RANDOM_DIGITS) {
        rest += 1 + RANDOM_DIGITS;
    }
    return rest[0] == '.';
}

/* Whether @word is a model with several groups, of which @job stands for all. */
static bool has_model(const Seqsync__Admin__Job *job, const char *word)
{
    return groups_belongs(job, word) && groups_index(job->name) == 0;
}

static struct matches match(const struct survey *survey, const char *word,
                            bool (*fits)(const Seqsync__Admin__Job *job, const char *word))
{
    const bool several = survey->daemon_count > 1;
    struct matches matches = {0};

    for (size_t i = 0; i < survey->job_count; i++) {
        const struct survey_job *each = &survey->jobs[i];
        const size_t used = strlen(matches.list);
        if (!job_is_live(each->job) || !fits(each->job, word)) {
            continue;
        }
        const int length = snprintf(matches.list + used, sizeof(matches.list) - used, "%s%s%s%s",
                                    used > 0 ? ", " : "", each->job->name,
                                    several ? " --admin " : "", several ? each->admin : "");
        if ((size_t)length >= sizeof(matches.list) - used) {
            matches.list[used] = '\0'; /* a cut name could be another job's */
        }
        matches.last = each;
        matches.count++;
    }
    return matches;
}

static int fail_for_none(const struct ctl *ctl, const struct survey *survey, struct error *error)
{
    const char *word = ctl->words[0];
    struct utsname host = {0};

    (void)uname(&host);
    error_set(error, EX_DATAERR, "INVALID", "found no running job \"%s\" %s %s", word,
              ctl->asks_all ? "on" : "at",
              ctl->asks_all ? host.nodename : ask_place(ctl->admin).text);
    if (survey->unanswered_count > 0) {
        error_cause(error, "a daemon that did not answer may have it");
    } else if (kind_of(word) == WORD_SLURM_JOB) {
        error_cause(error,
                    "under mpirun, seqsync-run or SEQSYNC_JOB, a job's name lacks Slurm's ID");
    }
    if (kind_of(word) == WORD_SLURM_ALIAS) {
        return error_hint(error, "its own job ID, which squeue -h -o %%A -j %s prints", word);
    }
    return error_hint(error, "seqctl jobs");
}

static int fail_for_doubt(const char *word, const char *doubt, const struct matches *matches,
                          struct error *error)
{
    error_set(error, EX_DATAERR, "INVALID", "job \"%s\" is ambiguous", word);
    error_cause(error, "%s", doubt);
    return error_hint(error, "%s%s", matches->count > 1 ? "one of " : "", matches->list);
}

/* Sets ctl->admin and ctl->words, which then point into @survey. */
static int choose(struct ctl *ctl, const struct survey *survey, enum select_purpose purpose,
                  struct error *error)
{
    const char *word = ctl->words[0];
    const enum word_kind kind = kind_of(word);
    struct matches matches = match(survey, word, has_name);
    const bool by_id = matches.count == 0 && (kind == WORD_SLURM_JOB || kind == WORD_SLURM_STEP);

    if (by_id) {
        matches = match(survey, word, has_id);
    } else if (matches.count == 0 && purpose == SELECT_TO_SHOW) {
        matches = match(survey, word, has_model);
    }
    if (matches.last == NULL) {
        return fail_for_none(ctl, survey, error);
    }
    if (matches.count > 1) {
        return fail_for_doubt(word, "several jobs match", &matches, error);
    }
    if (purpose == SELECT_TO_END && by_id && kind == WORD_SLURM_STEP) {
        return fail_for_doubt(word, "a name does not tell a step from torchrun's --rdzv-id",
                              &matches, error);
    }
    /* Slurm suspends all of a job or nothing, but a name may be in use twice. */
    if (purpose == SELECT_TO_END && !by_id && survey->unanswered_count > 0) {
        return fail_for_doubt(word, "a daemon that did not answer may have a job of that name",
                              &matches, error);
    }
    ctl->admin = matches.last->admin;
    ctl->words = by_id ? &matches.last->job->name : ctl->words;
    return EX_OK;
}

int select_job(const struct ctl *ctl, enum select_purpose purpose,
               int (*run)(struct ctl *ctl, struct error *error), struct error *error)
{
    const bool is_name = kind_of(ctl->words[0]) == WORD_NAME;
    struct ctl chosen = *ctl;
    struct survey survey;

    if (is_name && !ctl->asks_all) {
        return run(&chosen, error);
    }
    int status = survey_init(&survey, ctl, error);
    /* The service alone can look up a name itself. */
    if (status == EX_OK && (!is_name || survey.found.count > 0)) {
        status = choose(&chosen, &survey, purpose, error);
    }
    if (status == EX_OK) {
        status = run(&chosen, error);
    }
    survey_deinit(&survey);
    return status;
}
