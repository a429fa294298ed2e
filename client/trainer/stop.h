/* Turns SIGTERM and SIGINT into a request to stop, so that the training can be saved first. */
#ifndef SEQSYNC_CLIENT_TRAINER_STOP_H
#define SEQSYNC_CLIENT_TRAINER_STOP_H

#include <stdbool.h>

/* Installs the handlers, except for a signal that is ignored. A SIGINT that comes a second or more
 * after the request ends the process at once. */
void stop_catch(void);

/* The first signal that this process has caught, or 0. */
int stop_signal(void);

/* Whether the request is so old that the open step should be abandoned: launchers send SIGKILL
 * after 12 s (seqctl run) or 30 s (Slurm, torchrun, Kubernetes). */
bool stop_is_overdue(void);

#endif
