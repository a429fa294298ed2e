/* Who this process is, from its environment: launchers' variables in the order of
 * seqsync/session.h. */
#ifndef SEQSYNC_LIB_ENVIRONMENT_H
#define SEQSYNC_LIB_ENVIRONMENT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define SEQSYNC__TIMEOUT_MS 600000U /* of waits, unless the user or a long job timeout sets it */

struct seqsync__environment {
    int32_t rank;
    int32_t world_size;
    uint32_t timeout_ms;
    bool has_timeout; /* SEQSYNC_TIMEOUT_MS is set */
    const char *socket_path;
    char job[128];
    bool is_unnamed;         /* no variable gave the job's name */
    bool launched;           /* a launcher's variables gave the rank */
    bool daemon_collectives; /* no collective goes the short way */
    const char *source;      /* which launcher's variables gave the rank, for the debug line */
    /* NULL, or a static sentence naming the variables that cannot be used. */
    const char *ranks_problem;
    const char *timeout_problem;
};

/* Fills in everything, also where a variable cannot be used: options may take its place. */
void seqsync__environment_read(struct seqsync__environment *ret);

/* Reads the job timeout in variable @name, 0 if it is unset. False if it is invalid. */
bool seqsync__environment_timeout(const char *name, uint32_t *ret_ms);

#endif
