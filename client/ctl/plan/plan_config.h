/* Finds out which layers of a Hugging Face configuration are attention layers. */
#ifndef SEQSYNC_CTL_PLAN_CONFIG_H
#define SEQSYNC_CTL_PLAN_CONFIG_H

#include "client/ctl/plan/plan_keys.h"

struct plan_config {
    uint32_t attention; /* with or without a window */
    uint32_t sliding;
    int64_t window; /* tokens */
};

/* Whether @object has @key, with another value than null or false. */
bool plan_config_has(const json_t *object, const char *key);

/* Reads the kinds of the @count layers of @config, and refuses kinds that a plan would get wrong.
 * With @has_masks, the user has described the windows. */
struct plan_config plan_config_read(struct plan_reader *reader, json_t *config, uint32_t count,
                                    bool has_masks);

#endif
