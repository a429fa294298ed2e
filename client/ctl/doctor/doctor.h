/* The commands `doctor` and `metrics`. See docs/cluster/monitoring.md. */
#ifndef SEQSYNC_CTL_DOCTOR_H
#define SEQSYNC_CTL_DOCTOR_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"

int doctor_run(struct ctl *ctl, struct error *error);
int metrics_run(struct ctl *ctl, struct error *error);

#endif
