#include "client/ctl/plan/plan_known.h"

#include "client/ctl/plan/plan_model.h"
#include "daemon/plan/cost/cost.h"

#include <ctype.h>
#include <stdlib.h>
#include <string.h>

#define RANKS_PER_NODE 8
#define MEBIBYTE (1 << 20)

static int list_error(struct error *error, const char *option, const char *text,
                      const char *expected)
{
    error_set(error, EX_USAGE, "USAGE", "--%s cannot be \"%s\"", option, text);
    return error_cause(error, "expected %s", expected);
}

/* Numbers between commas, with suffixes if they are bytes; used in turn for all ranks. */
static uint32_t parse_list(const char *text, bool is_bytes, double *ret)
{
    static const char *const units[] = {"B", "KiB", "MiB", "GiB", "TiB"};
    uint32_t count = 0;

    while (count < SEQSYNC_RANKS_MAX) {
        char *end;
        double value = strtod(text, &end);
        if (end == text || !(value > 0) || value > 1e18) {
            return 0;
        }
        for (int i = 0; is_bytes && i < 5; i++) {
            if (strncmp(end, units[i], strlen(units[i])) == 0) {
                value *= (double)(UINT64_C(1) << (10 * i));
                end += strlen(units[i]);
                break;
            }
        }
        ret[count++] = value;
        if (*end == '\0') {
            return count;
        }
        if (*end != ',') {
            return 0;
        }
        text = end + 1;
    }
    return 0;
}

uint32_t plan_node_count(const struct ctl *ctl)
{
    return ctl->plan.nodes ? ctl->plan.nodes
                           : (ctl->plan.ranks + RANKS_PER_NODE - 1) / RANKS_PER_NODE;
}

int plan_known_read(struct plan_known *ret, const struct ctl *ctl, struct plan_batch *batch,
                    struct error *error)
{
    double values[SEQSYNC_RANKS_MAX];

    memset(ret, 0, sizeof(*ret));
    ret->model = cost_model_default;
    if (ctl->plan.model && plan_model_read(ret, ctl, batch, error) != EX_OK) {
        return error->exit_status;
    }
    if (ctl->plan.speeds) {
        const uint32_t count = parse_list(ctl->plan.speeds, false, values);
        double fastest = 0;
        for (uint32_t i = 0; i < count; i++) {
            fastest = values[i] > fastest ? values[i] : fastest;
        }
        if (count == 0) {
            return list_error(error, "speeds", ctl->plan.speeds, "numbers such as 1,1,0.6");
        }
        for (uint32_t r = 0; r < ctl->plan.ranks; r++) {
            const double speed = values[r % count] / fastest * PLAN_SPEED_MAX;
            ret->speeds[r] = speed > 1 ? (uint32_t)speed : 1;
        }
        ret->has_speeds = true;
    }
    if (ctl->plan.memory) {
        const uint32_t count = parse_list(ctl->plan.memory, true, values);
        if (count == 0) {
            return list_error(error, "memory", ctl->plan.memory, "sizes such as 8GiB,8GiB,4GiB");
        }
        for (uint32_t r = 0; r < ctl->plan.ranks; r++) {
            ret->memory_bytes[r] = (int64_t)values[r % count];
        }
        ret->has_memory = true;
    }
    return EX_OK;
}

int plan_known_doubt(const struct ctl *ctl, struct error *error)
{
    const char *text = ctl->plan.memory;

    while (text) {
        const int length = (int)strcspn(text, ",");
        if (isdigit((unsigned char)text[length - 1]) && strtod(text, NULL) < MEBIBYTE) {
            return error_cause(error, "%.*s bytes: did you mean %.*sMiB?", length, text, length,
                               text);
        }
        text = text[length] == ',' ? text + length + 1 : NULL;
    }
    return error->exit_status;
}

void plan_known_deinit(struct plan_known *known)
{
    free(known->bandwidths);
    free(known->latencies);
}
