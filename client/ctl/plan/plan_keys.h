/*
 * The keys that a JSON object of `plan` may have: one that is mistyped must not count as left out.
 */
#ifndef SEQSYNC_CTL_PLAN_KEYS_H
#define SEQSYNC_CTL_PLAN_KEYS_H

#include <jansson.h>

struct plan_unknown {
    char text[512]; /* of the longest list of keys, and more */
};

/* NULL if @object has no other keys than those of @known, which ends with NULL, or is no object.
 * Else @unknown->text, filled with the first one that it has and those that are nearest to it. */
const char *plan_keys_check(json_t *object, const char *const *known, struct plan_unknown *unknown);

#endif
