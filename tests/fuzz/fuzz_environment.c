/*
 * Any lines NAME=VALUE as the environment of a launcher: either a sentence says why rank and size
 * cannot be used, or they fit together, and all else is in its limits.
 */
#include "fuzz.h"

#include "client/lib/environment.h"

#include <limits.h>
#include <seqsync/types.h>
#include <string.h>

static const char *const names[] = {"SEQSYNC_RANK",
                                    "SEQSYNC_WORLD_SIZE",
                                    "SEQSYNC_JOB",
                                    "SEQSYNC_SOCKET",
                                    "SEQSYNC_TIMEOUT_MS",
                                    "SEQSYNC_COLLECTIVES",
                                    "RANK",
                                    "WORLD_SIZE",
                                    "SLURM_PROCID",
                                    "SLURM_NTASKS",
                                    "SLURM_JOB_ID",
                                    "SLURM_STEP_ID",
                                    "JOB_COMPLETION_INDEX",
                                    "PMIX_RANK",
                                    "PMIX_NAMESPACE",
                                    "TORCHELASTIC_RUN_ID",
                                    "MASTER_PORT",
                                    "GROUP_WORLD_SIZE",
                                    "SLURM_STEP_NUM_NODES",
                                    "PMI_RANK",
                                    "PMI_SIZE",
                                    "OMPI_COMM_WORLD_RANK",
                                    "OMPI_COMM_WORLD_SIZE"};

static void set(char *lines)
{
    char *save = NULL;

    for (char *line = strtok_r(lines, "\n", &save); line; line = strtok_r(NULL, "\n", &save)) {
        char *value = strchr(line, '=');
        if (value == NULL) {
            continue;
        }
        *value++ = '\0';
        /* Only what is looked at: the other variables are the program's own. */
        for (size_t i = 0; i < sizeof(names) / sizeof(names[0]); i++) {
            if (strcmp(line, names[i]) == 0) {
                setenv(line, value, 1);
            }
        }
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *bytes, size_t length)
{
    struct seqsync__environment environment;
    char *lines = malloc(length + 1);

    fuzz_require(lines != NULL);
    if (length > 0) {
        memcpy(lines, bytes, length);
    }
    lines[length] = '\0';
    for (size_t i = 0; i < sizeof(names) / sizeof(names[0]); i++) {
        unsetenv(names[i]);
    }
    set(lines);
    memset(&environment, 0xA5, sizeof(environment));
    seqsync__environment_read(&environment);
    fuzz_require(environment.world_size >= 1 && environment.world_size <= SEQSYNC_RANKS_MAX);
    fuzz_require(environment.rank >= 0 && environment.rank < environment.world_size);
    fuzz_require(environment.timeout_ms >= 1 && environment.timeout_ms <= INT_MAX / 2);
    fuzz_require(environment.ranks_problem != NULL || environment.source != NULL);
    fuzz_require(environment.socket_path != NULL && environment.socket_path[0] != '\0');
    fuzz_require(memchr(environment.job, '\0', sizeof(environment.job)) != NULL);
    fuzz_require(environment.job[0] != '\0');
    free(lines);
    return 0;
}
