/* The checks of `seqctl doctor`. Each adds at least one finding. */
#ifndef SEQSYNC_CTL_DOCTOR_CHECK_H
#define SEQSYNC_CTL_DOCTOR_CHECK_H

#include "client/ctl/common/ask.h"

#include <jansson.h>

#define DOCTOR_SUDO "sudo seqctl doctor"
#define DOCTOR_RESTART "systemctl restart seqsyncd"

enum result { RESULT_OK, RESULT_UNCHECKED, RESULT_WARN, RESULT_CRITICAL };

struct doctor {
    const struct ctl *ctl;
    json_t *findings;
    enum result worst;
    bool out_of_memory;
    bool denied;        /* this user may not ask the daemon */
    bool needs_restart; /* the configuration has changed since the daemon started */
    /* The daemon's answers; all NULL if it did not give all of them. */
    const Seqsync__Admin__Status *status;
    const Seqsync__Admin__Answer *nodes;
    const Seqsync__Admin__Host *host;
};

/* @remedy is NULL for RESULT_OK only. */
void doctor_add(struct doctor *doctor, const char *check, enum result result, const char *remedy,
                const char *format, ...) __attribute__((format(printf, 5, 6)));

/* Adds the finding of a check that lacks the daemon's answers. */
void doctor_add_unasked(struct doctor *doctor, const char *check);

/* check_install.c: these work without a daemon. */
void check_config_and_keys(struct doctor *doctor);
void check_versions(struct doctor *doctor);
void check_blas(struct doctor *doctor);

/* check_daemon.c: ports, memory, PID namespace and the other problems of `seqctl status`. */
void check_daemon(struct doctor *doctor);

#endif
