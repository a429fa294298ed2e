#include "proto/report.h"

#include "proto/validate.h"

#define XXH_INLINE_ALL
#include <string.h>
#include <xxhash.h>

#define FIRST_SIZE (offsetof(struct seqsync_report, host) + SEQSYNC_NAME_MAX + 1)
#define TOTAL_MAX (UINT64_C(1) << 62)               /* JSON's integers are signed */
#define SUMMAND_MAX (TOTAL_MAX / SEQSYNC_RANKS_MAX) /* also 52 days in nanoseconds */

const char *report_decode(const void *bytes, size_t length, struct seqsync_report *ret)
{
    memset(ret, 0, sizeof(*ret));
    if (length < FIRST_SIZE) {
        return "report: it is too short";
    }
    memcpy(ret, bytes, length < sizeof(*ret) ? length : sizeof(*ret));
    if (ret->job_count > SEQSYNC_REPORT_KEYS_MAX || ret->counter_count > SEQSYNC_REPORT_KEYS_MAX) {
        return "report: it has more than 32 jobs or counters";
    }
    if (ret->group_size < 1 || ret->group_size > SEQSYNC_RANKS_MAX) {
        return "report: group_size must be 1 to 1024";
    }
    if (ret->split_batches > ret->batches) {
        return "report: split_batches exceeds batches";
    }
    if ((ret->steps | ret->step_tokens | ret->batches | ret->usual_step_ns) >= SUMMAND_MAX ||
        (ret->step_ns | ret->still_ns | ret->idle_ns | ret->summed_bytes | ret->peak_bytes) >=
            TOTAL_MAX) {
        return "report: a count or a time is out of its limits";
    }
    if (ret->host[SEQSYNC_NAME_MAX] != '\0' || !validate_text(ret->host, sizeof(ret->host))) {
        return "report: the host's name is no text";
    }
    return NULL;
}

uint32_t report_key(const char *name)
{
    return XXH32(name, strlen(name), 0);
}
