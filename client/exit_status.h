/*
 * The exit status of seqsync's own programs for an enum seqsync_status: those of sysexits.h. A
 * script that starts a job again looks at them: 75 may go better next time, 69 when there is a
 * daemon.
 */
#ifndef SEQSYNC_CLIENT_EXIT_STATUS_H
#define SEQSYNC_CLIENT_EXIT_STATUS_H

#include <seqsync/status.h>
#include <sysexits.h>

static inline int exit_status_of(int status)
{
    switch (status) {
    case SEQSYNC_OK:
        return EX_OK;
    case SEQSYNC_ERR_INVALID:
    case SEQSYNC_ERR_SCHEMA_MISMATCH:
    case SEQSYNC_ERR_BATCH_MISMATCH:
    case SEQSYNC_ERR_NONFINITE:
        return EX_DATAERR;
    case SEQSYNC_ERR_UNREACHABLE:
    case SEQSYNC_ERR_DAEMON_LOST:
        return EX_UNAVAILABLE;
    case SEQSYNC_ERR_NO_MEMORY:
        return EX_OSERR;
    case SEQSYNC_ERR_NO_CAPACITY:
    case SEQSYNC_ERR_TIMEOUT:
    case SEQSYNC_ERR_WORKER_LOST:
    case SEQSYNC_ERR_PEER_LOST:
    case SEQSYNC_ERR_JOB_FAILED:
    case SEQSYNC_ERR_SHUTDOWN:
    case SEQSYNC_ERR_REGROUP:
        return EX_TEMPFAIL;
    case SEQSYNC_ERR_VERSION:
    case SEQSYNC_ERR_PROTOCOL:
        return EX_PROTOCOL;
    case SEQSYNC_ERR_NOT_PERMITTED:
        return EX_NOPERM;
    case SEQSYNC_ERR_CONFIG:
        return EX_CONFIG;
    default:
        return EX_SOFTWARE;
    }
}

#endif
