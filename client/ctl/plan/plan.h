/* The verb `plan`: what the planner makes of a batch, without any daemon. */
#ifndef SEQSYNC_CTL_PLAN_H
#define SEQSYNC_CTL_PLAN_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"
#include "client/ctl/common/option.h"

extern const struct option_entry plan_options[];
extern const char plan_detail[];

int plan_run(struct ctl *ctl, struct error *error);

#endif
