#include "daemon/host/config_value.h"

#include "proto/duration.h"

#include <arpa/inet.h>
#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#define PATH_SOCKET_MAX 107 /* bytes of a local socket's path */

#define BARE_BYTES_MIN (16U << 20) /* a smaller number without a unit is hardly meant as bytes */
#define PERCENT UINT64_C(10000)    /* millionths */

static const struct unit sizes[] = {
    {"B bytes", 1},           {"KiB Ki K", 1ull << 10}, {"MiB Mi M", 1ull << 20},
    {"GiB Gi G", 1ull << 30}, {"TiB Ti T", 1ull << 40}, {NULL, 0},
};
static const struct unit percents[] = {{"%", PERCENT}, {NULL, 0}};

bool config_value_count(const char *text, uint64_t *ret)
{
    uint64_t value;
    const char *rest;
    if (!digits_read(text, &value, &rest) || *rest != '\0') {
        return false;
    }
    *ret = value;
    return true;
}

bool config_value_whole(const char *text, uint64_t *ret)
{
    uint64_t value;
    const char *rest;
    /* Not "1.000", which is a thousand in many countries. */
    if (!digits_read(text, &value, &rest) ||
        (*rest != '\0' && strcmp(rest, ".0") != 0 && strcmp(rest, ".00") != 0)) {
        return false;
    }
    *ret = value;
    return true;
}

bool config_value_duration(const char *text, uint64_t *ret_ns)
{
    return unit_read(text, duration_units, ret_ns);
}

bool config_value_size(const char *text, uint64_t *ret_bytes)
{
    uint64_t bytes;
    if (config_value_count(text, &bytes) && bytes >= BARE_BYTES_MIN) {
        *ret_bytes = bytes;
        return true;
    }
    return unit_read(text, sizes, ret_bytes);
}

bool config_value_percent(const char *text, uint64_t whole, uint64_t *ret)
{
    const uint64_t all = 100 * PERCENT;
    uint64_t share;
    if (!unit_read(text, percents, &share) || share == 0 || share > all) {
        return false;
    }
    *ret = whole / all * share + whole % all * share / all;
    return true;
}

bool config_value_bool(const char *text, bool *ret)
{
    const bool yes = unit_has_name("yes y true on 1", text, strlen(text));
    if (!yes && !unit_has_name("no n false off 0", text, strlen(text))) {
        return false;
    }
    *ret = yes;
    return true;
}

void config_value_format_duration(uint64_t ns, char *ret, size_t size)
{
    size_t unit = 0;
    for (size_t i = 0; duration_units[i].factor < DURATION_DAY_NS; i++) {
        if (ns % duration_units[i].factor == 0 && ns >= duration_units[i].factor) {
            unit = i;
        }
    }
    snprintf(ret, size, "%" PRIu64 "%.*s", ns / duration_units[unit].factor,
             (int)strcspn(duration_units[unit].name, " "), duration_units[unit].name);
}

bool config_value_is_name(const char *text)
{
    static const char letters[] =
        "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-";
    size_t length = strlen(text);
    return length >= 1 && length <= SEQSYNC_NAME_MAX && text[0] != '.' && text[0] != '-' &&
           strspn(text, letters) == length;
}

bool config_value_is_key(const char *text)
{
    static const char letters[] = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
                                  ".-:+=^!/*?&<>()[]{}@%$#";
    return strlen(text) == 40 && strspn(text, letters) == 40;
}

bool config_value_is_address(const char *text)
{
    const bool bracketed = text[0] == '[';
    const size_t host = bracketed ? strcspn(text, "] \t") : strcspn(text, ":/ \t");
    const char *colon = text + host + (bracketed && text[host] == ']');
    uint64_t port = 0;

    return host > (bracketed ? 1U : 0U) && *colon == ':' && config_value_count(colon + 1, &port) &&
           port >= 1 && port <= UINT16_MAX;
}

bool config_value_listen(const char *text, uint32_t port, char ret[CONFIG_TEXT_MAX])
{
    char unused[CONFIG_TEXT_MAX];
    struct in6_addr ipv6;
    int n;

    text += strncasecmp(text, "tcp://", 6) == 0 ? 6 : 0;
    if (config_value_is_address(text)) {
        n = snprintf(ret, CONFIG_TEXT_MAX, "tcp://%s", text);
    } else if (text[strspn(text, "0123456789")] == '\0') {
        return false; /* a port without a host */
    } else {
        n = snprintf(ret, CONFIG_TEXT_MAX,
                     inet_pton(AF_INET6, text, &ipv6) == 1 ? "tcp://[%s]:%u" : "tcp://%s:%u", text,
                     (unsigned)port);
    }
    return n < CONFIG_TEXT_MAX && config_value_is_address(ret + 6) &&
           config_value_endpoint(ret, unused);
}

bool config_value_endpoint(const char *text, char *ret_bulk)
{
    if (strncmp(text, "ipc://", 6) == 0) {
        const char *path = text + 6;
        if (path[0] != '/' || strlen(path) + strlen(".bulk.15") > PATH_SOCKET_MAX) {
            return false;
        }
        snprintf(ret_bulk, CONFIG_TEXT_MAX, "%s.bulk", text);
        return true;
    }
    const char *colon = strrchr(text, ':');
    uint64_t port;
    if (strncmp(text, "tcp://", 6) != 0 || colon == NULL || colon < text + 7 ||
        !config_value_count(colon + 1, &port) || port < 1 || port > 65534) {
        return false;
    }
    int host_bytes = (int)(colon - text);
    int n = snprintf(ret_bulk, CONFIG_TEXT_MAX, "%.*s:%u", host_bytes, text, (unsigned)port + 1);
    return n > 0 && n < CONFIG_TEXT_MAX;
}

bool config_value_stripe(const char *bulk, uint32_t stripe, char *ret, size_t size)
{
    const char *colon = strrchr(bulk, ':');
    int n;

    if (stripe == 0) {
        n = snprintf(ret, size, "%s", bulk);
    } else if (strncmp(bulk, "tcp://", 6) == 0) {
        uint64_t port;
        if (!config_value_count(colon + 1, &port) || port + stripe > UINT16_MAX) {
            return false;
        }
        n = snprintf(ret, size, "%.*s:%u", (int)(colon - bulk), bulk, (unsigned)port + stripe);
    } else {
        n = snprintf(ret, size, "%s.%u", bulk, stripe);
    }
    return n > 0 && (size_t)n < size;
}
