#include "client/lib/environment.h"

#include "proto/duration.h"

#define XXH_INLINE_ALL
#include <errno.h>
#include <limits.h>
#include <seqsync/types.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#define SLURM_STEP_ID_MAX 0xfffffff0L /* higher IDs are batch scripts and the shell of salloc */

static bool in_slurm_step(void);
static bool has_world_size(void);

/*
 * In order of precedence: the first whose rank variable is set wins, and must then be complete.
 * PMIx has no variable of its own for the size: where nobody else's is there, the next ones are
 * asked, and if they know nothing either, that is said rather than taken for a single process.
 */
static const struct launcher {
    const char *name;
    const char *rank;
    const char *world_size;
    const char *other_size; /* NULL, or where to look if world_size is not set */
    bool is_complete;       /* it always tells the size */
    const char *problem;
    bool (*applies)(void); /* NULL, or a further condition */
} launchers[] = {
    {"SEQSYNC_*", "SEQSYNC_RANK", "SEQSYNC_WORLD_SIZE", NULL, true,
     "SEQSYNC_RANK and SEQSYNC_WORLD_SIZE do not fit together", NULL},
    {"torchrun", "RANK", "WORLD_SIZE", NULL, true, "RANK and WORLD_SIZE do not fit together", NULL},
    {"Open MPI", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", NULL, true,
     "OMPI_COMM_WORLD_RANK and OMPI_COMM_WORLD_SIZE do not fit together", NULL},
    {"PMI", "PMI_RANK", "PMI_SIZE", NULL, true, "PMI_RANK and PMI_SIZE do not fit together", NULL},
    {"PMIx", "PMIX_RANK", "SEQSYNC_WORLD_SIZE", "SLURM_NTASKS", false,
     "PMIX_RANK does not fit SEQSYNC_WORLD_SIZE or SLURM_NTASKS", NULL},
    /* After MPI: what mpirun starts in a batch script has that script's variables, too. */
    {"Slurm", "SLURM_PROCID", "SLURM_NTASKS", NULL, true,
     "SLURM_PROCID and SLURM_NTASKS do not fit together", in_slurm_step},
    {"Kubernetes", "JOB_COMPLETION_INDEX", "SEQSYNC_WORLD_SIZE", "WORLD_SIZE", true,
     "JOB_COMPLETION_INDEX does not fit SEQSYNC_WORLD_SIZE or WORLD_SIZE", has_world_size},
};

/* A whole decimal number from 0 to @max. */
static bool number_of(const char *text, long max, long *ret)
{
    char *end;

    if (text == NULL || *text < '0' || *text > '9') {
        return false;
    }
    errno = 0;
    const long value = strtol(text, &end, 10);
    if (errno != 0 || *end != '\0' || value > max) {
        return false;
    }
    *ret = value;
    return true;
}

/* A batch script has SLURM_PROCID=0 and the job's SLURM_NTASKS, but only srun starts ranks. */
static bool in_slurm_step(void)
{
    long step;

    return number_of(getenv("SLURM_STEP_ID"), SLURM_STEP_ID_MAX, &step);
}

/* Kubernetes sets no size. Without one, the pods of an Indexed Job are independent processes. */
static bool has_world_size(void)
{
    return getenv("SEQSYNC_WORLD_SIZE") != NULL || getenv("WORLD_SIZE") != NULL;
}

static const char *size_text(const struct launcher *launcher)
{
    const char *text = getenv(launcher->world_size);

    return text == NULL && launcher->other_size != NULL ? getenv(launcher->other_size) : text;
}

static const char *ranks_read(struct seqsync__environment *ret)
{
    bool alone = true;

    for (size_t i = 0; i < sizeof(launchers) / sizeof(launchers[0]); i++) {
        const struct launcher *launcher = &launchers[i];
        const char *text = getenv(launcher->rank), *size = size_text(launcher);
        long rank, world_size;
        if (text == NULL || (launcher->applies != NULL && !launcher->applies())) {
            continue;
        }
        if (size == NULL && !launcher->is_complete) {
            alone = false;
            continue;
        }
        if (!number_of(text, SEQSYNC_RANKS_MAX - 1, &rank) ||
            !number_of(size, SEQSYNC_RANKS_MAX, &world_size) || rank >= world_size) {
            return launcher->problem;
        }
        ret->rank = (int32_t)rank;
        ret->world_size = (int32_t)world_size;
        ret->source = launcher->name;
        ret->launched = true;
        return NULL;
    }
    ret->rank = 0;
    ret->world_size = 1;
    ret->source = "a single process";
    return alone ? NULL
                 : "PMIX_RANK is set, but no variable says how many ranks there are: set "
                   "SEQSYNC_WORLD_SIZE";
}

/* A namespace of PMIx may have characters that a job's name may not, '@' and ':' for example. */
static void job_from_namespace(struct seqsync__environment *ret, const char *name)
{
    size_t n = 0;

    for (; name[n] != '\0' && n < SEQSYNC_NAME_MAX; n++) {
        const char c = name[n];
        const bool ok = (c >= '0' && c <= '9') || (c >= 'A' && c <= 'Z') ||
                        (c >= 'a' && c <= 'z') || c == '.' || c == '_';
        ret->job[n] = ok ? c : '-';
    }
    ret->job[n] = '\0';
}

/* "none" is what torchrun calls every run that nobody has named by --rdzv-id. */
static const char *torchrun_name(void)
{
    const char *name = getenv("TORCHELASTIC_RUN_ID");

    return name != NULL && *name != '\0' && strcmp(name, "none") != 0 ? name : NULL;
}

/* Whether a run of torchrun is on more nodes than this step of Slurm's: then it has several steps,
 * often one for each node. */
static bool torchrun_has_steps(void)
{
    long nodes, of_step;

    return number_of(getenv("GROUP_WORLD_SIZE"), INT_MAX, &nodes) &&
           (!number_of(getenv("SLURM_STEP_NUM_NODES"), INT_MAX, &of_step) || nodes > of_step);
}

/* What tells runs within a job of Slurm apart: the step, if all ranks have the same; and the port
 * that all ranks of a run of torchrun are told. */
static void job_from_slurm(struct seqsync__environment *ret, const char *slurm)
{
    const char *port = getenv("TORCHELASTIC_RUN_ID") != NULL ? getenv("MASTER_PORT") : NULL;
    const char *step = in_slurm_step() ? getenv("SLURM_STEP_ID") : "0";

    if (port != NULL && !torchrun_has_steps()) {
        snprintf(ret->job, sizeof(ret->job), "%s.%s.%s", slurm, step, port);
    } else {
        snprintf(ret->job, sizeof(ret->job), "%s.%s", slurm, port != NULL ? port : step);
    }
}

/* Scripts often have a fixed --rdzv-id, so Slurm's job ID goes in front. The end of a name that is
 * then too long is replaced by a hash. */
static void job_from_torchrun(struct seqsync__environment *ret, const char *run, const char *slurm)
{
    enum { HASH_LENGTH = 17 };

    if (slurm == NULL || *slurm == '\0' || strcmp(slurm, run) == 0) {
        snprintf(ret->job, sizeof(ret->job), "%s", run);
    } else if (snprintf(ret->job, sizeof(ret->job), "%s.%s", slurm, run) > SEQSYNC_NAME_MAX) {
        snprintf(ret->job + SEQSYNC_NAME_MAX - HASH_LENGTH, HASH_LENGTH + 1, ".%016llx",
                 (unsigned long long)XXH64(run, strlen(run), 0));
    }
}

static void job_read(struct seqsync__environment *ret)
{
    const char *job = getenv("SEQSYNC_JOB");
    const char *run = torchrun_name();
    const char *slurm = getenv("SLURM_JOB_ID");
    const char *name = getenv("PMIX_NAMESPACE");
    const bool is_named = name != NULL && *name != '\0';
    /* Its own step of Slurm's is not the same on all nodes. */
    const bool by_mpirun = is_named && getenv("OMPI_COMM_WORLD_RANK") != NULL;

    if (job != NULL && *job != '\0') {
        snprintf(ret->job, sizeof(ret->job), "%s", job);
    } else if (run != NULL) {
        job_from_torchrun(ret, run, slurm);
    } else if (slurm != NULL && !by_mpirun) {
        job_from_slurm(ret, slurm);
    } else if (is_named) {
        job_from_namespace(ret, name);
    } else {
        snprintf(ret->job, sizeof(ret->job), "default");
        ret->is_unnamed = true;
    }
}

void seqsync__environment_read(struct seqsync__environment *ret)
{
    const char *timeout = getenv("SEQSYNC_TIMEOUT_MS");
    const char *collectives = getenv("SEQSYNC_COLLECTIVES");
    long ms = SEQSYNC__TIMEOUT_MS;

    *ret = (struct seqsync__environment){.world_size = 1, .timeout_ms = SEQSYNC__TIMEOUT_MS};
    ret->has_timeout = timeout != NULL;
    ret->socket_path = getenv("SEQSYNC_SOCKET");
    if (ret->socket_path == NULL || *ret->socket_path == '\0') {
        ret->socket_path = "/run/seqsync/seqsync.sock";
    }
    if (timeout != NULL && (!number_of(timeout, INT_MAX / 2, &ms) || ms == 0)) {
        ret->timeout_problem =
            "SEQSYNC_TIMEOUT_MS is no number of milliseconds from 1 to 1073741823";
    } else {
        ret->timeout_ms = (uint32_t)ms;
    }
    ret->daemon_collectives = collectives != NULL && strcmp(collectives, "daemon") == 0;
    job_read(ret);
    ret->ranks_problem = ranks_read(ret);
}

bool seqsync__environment_timeout(const char *name, uint32_t *ret_ms)
{
    const char *text = getenv(name);
    uint64_t ns = 0;

    *ret_ms = 0;
    if (text == NULL || *text == '\0') {
        return true;
    }
    if (!unit_read(text, duration_units, &ns) || ns / 1000000 < DURATION_TIMEOUT_MS_MIN ||
        ns / 1000000 > DURATION_TIMEOUT_MS_MAX) {
        return false;
    }
    *ret_ms = (uint32_t)(ns / 1000000);
    return true;
}
