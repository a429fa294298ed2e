/* Numbers with units, as the configuration and the workers' environment write them. A header, since
 * the daemon's configuration links nothing of this folder. */
#ifndef SEQSYNC_PROTO_DURATION_H
#define SEQSYNC_PROTO_DURATION_H

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

/* The range of a job's step and join timeouts. */
#define DURATION_TIMEOUT_MS_MIN 100U
#define DURATION_TIMEOUT_MS_MAX 86400000U

struct unit {
    const char *name; /* NULL ends a list */
    uint64_t factor;
};

static const struct unit duration_units[] = {
    {"ns", 1},
    {"us", 1000},
    {"ms", 1000000},
    {"s", 1000000000},
    {"min", UINT64_C(60000000000)},
    {"h", UINT64_C(3600000000000)},
    {NULL, 0},
};

/* Reads the digits at the start of @text. False if there are none, or too many. */
static inline bool digits_read(const char *text, uint64_t *ret, const char **ret_rest)
{
    uint64_t value = 0;
    const char *c = text;

    for (; *c >= '0' && *c <= '9'; c++) {
        if (__builtin_mul_overflow(value, 10U, &value) ||
            __builtin_add_overflow(value, (uint64_t)(*c - '0'), &value)) {
            return false;
        }
    }
    *ret = value;
    *ret_rest = c;
    return c != text;
}

/* Reads the whole of @text as an integer and one of @units, such as "500ms". */
static inline bool unit_read(const char *text, const struct unit *units, uint64_t *ret)
{
    uint64_t value = 0;
    const char *rest = NULL;

    if (!digits_read(text, &value, &rest)) {
        return false;
    }
    rest += strspn(rest, " ");
    for (const struct unit *unit = units; unit->name != NULL; unit++) {
        if (strcmp(rest, unit->name) == 0) {
            return !__builtin_mul_overflow(value, unit->factor, ret);
        }
    }
    return false;
}

#endif
