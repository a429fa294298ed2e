/*
 * The attention matrix of a batch as a picture: queries downwards, keys to the right, a cell for
 * each stretch of tokens, coloured by the rank that computes it.
 */
#ifndef SEQSYNC_CTL_PLAN_IMAGE_H
#define SEQSYNC_CTL_PLAN_IMAGE_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"
#include "daemon/plan/model/plan.h"

/* In characters, @columns to a line. EX_OK, or fills @error. */
int plan_image_print(const struct ctl *ctl, const struct plan *plan, uint32_t columns,
                     struct error *error);

/* To @path, which ends in .png or .svg. EX_OK, or fills @error. */
int plan_image_write(const struct plan *plan, const char *path, struct error *error);

#endif
