#include "client/ctl/plan/plan_keys.h"

#include "client/ctl/common/text.h"

#include <stdio.h>
#include <string.h>

#define NEAR 2 /* letters; if no known key is so near, any of them may be meant */

static bool is_known(const char *key, const char *const *known)
{
    while (*known && strcmp(key, *known) != 0) {
        known++;
    }
    return *known != NULL;
}

static const char *refuse(const char *key, const char *const *known, struct plan_unknown *unknown)
{
    uint32_t nearest = UINT32_MAX;
    int length = snprintf(unknown->text, sizeof(unknown->text),
                          "its key \"%.32s\" is not known: expected", key);

    for (size_t i = 0; known[i]; i++) {
        const uint32_t distance = text_distance(key, known[i]);
        nearest = distance < nearest ? distance : nearest;
    }
    for (size_t i = 0; known[i]; i++) {
        if (nearest > NEAR || text_distance(key, known[i]) == nearest) {
            length += snprintf(unknown->text + length, sizeof(unknown->text) - (size_t)length,
                               " \"%s\",", known[i]);
        }
    }
    unknown->text[length - 1] = '\0'; /* no comma at the end */
    return unknown->text;
}

const char *plan_keys_check(json_t *object, const char *const *known, struct plan_unknown *unknown)
{
    const char *key;
    json_t *value;

    json_object_foreach(object, key, value)
    {
        if (!is_known(key, known)) {
            return refuse(key, known, unknown);
        }
    }
    return NULL;
}
