/* Numbers with units, as the configuration and the workers' environment write them. A header, since
 * the daemon's configuration links nothing of this folder. */
#ifndef SEQSYNC_PROTO_DURATION_H
#define SEQSYNC_PROTO_DURATION_H

#include <stdbool.h>
#include <stdint.h>
#include <string.h>
#include <strings.h>

/* The range of a job's step and join timeouts. */
#define DURATION_TIMEOUT_MS_MIN 100U
#define DURATION_TIMEOUT_MS_MAX 86400000U

#define DURATION_DAY_NS UINT64_C(86400000000000)

struct unit {
    const char *name; /* its spellings, separated by spaces; NULL ends a list */
    uint64_t factor;
};

/* As in systemd.time(7), up to days. */
static const struct unit duration_units[] = {
    {"ns nsec", 1},
    {"us usec \xc2\xb5s \xce\xbcs", 1000},
    {"ms msec", 1000000},
    {"s sec second seconds", 1000000000},
    {"min m minute minutes", UINT64_C(60000000000)},
    {"h hr hour hours", UINT64_C(3600000000000)},
    {"d day days", DURATION_DAY_NS},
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

/* Whether the @length bytes at @word are among the space-separated @names, in any letter case. */
static inline bool unit_has_name(const char *names, const char *word, size_t length)
{
    while (*names != '\0') {
        const size_t name_length = strcspn(names, " ");

        if (name_length == length && strncasecmp(names, word, length) == 0) {
            return true;
        }
        names += name_length + (names[name_length] == ' ');
    }
    return false;
}

/* Reads a number and its unit at *text, and moves *text past them. Rounds down. */
static inline bool unit_read_term(const char **text, const struct unit *units, uint64_t *ret)
{
    const char *at = *text;
    uint64_t whole = 0;
    uint64_t fraction = 0;

    if (!digits_read(*text, &whole, &at) && *at != '.') {
        return false;
    }
    const char *point = at;
    size_t decimals = *point == '.' ? strspn(point + 1, "0123456789") : 0;
    at += decimals > 0 ? decimals + 1 : 0;
    at += strspn(at, " \t");
    const size_t length = strcspn(at, "0123456789. \t");
    if (units == duration_units && length == 1 && *at == 'M') {
        return false; /* months to systemd */
    }
    while (units->name != NULL && !unit_has_name(units->name, at, length)) {
        units++;
    }
    for (; decimals > 0; decimals--) {
        fraction = (fraction + (uint64_t)(point[decimals] - '0') * units->factor) / 10;
    }
    *text = at + length + strspn(at + length, " \t");
    return units->name != NULL && !__builtin_mul_overflow(whole, units->factor, ret) &&
           !__builtin_add_overflow(*ret, fraction, ret);
}

/* Reads the whole of @text as numbers with @units, such as "500ms", "1.5h" or "1h 30min". */
static inline bool unit_read(const char *text, const struct unit *units, uint64_t *ret)
{
    uint64_t sum = 0;

    do {
        uint64_t term = 0;

        if (!unit_read_term(&text, units, &term) || __builtin_add_overflow(sum, term, &sum)) {
            return false;
        }
    } while (*text != '\0');
    *ret = sum;
    return true;
}

#endif
