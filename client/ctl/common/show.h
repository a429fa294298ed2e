/*
 * The verbs that ask a daemon one question and show the answer. Each fills @error on failure and
 * returns the exit status.
 */
#ifndef SEQSYNC_CTL_SHOW_H
#define SEQSYNC_CTL_SHOW_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"

#include <jansson.h>

/* For a @verb whose answer is no table: EX_OK, or refuses a format that only tables have. */
int show_check_format(const struct ctl *ctl, const char *verb, struct error *error);

/* Prints an answer that was built for --json, and frees it. Returns EX_OK, or fills @error. */
int show_json(const struct ctl *ctl, json_t *root, struct error *error);

#endif
