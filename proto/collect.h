/*
 * What a Collect message must be by itself, and how many views it has. Pure.
 *
 *                     from_views          to_views           digest of
 *   ALL_REDUCE        1                   1                  count
 *   REDUCE_SCATTER    members             1                  all counts
 *   ALL_GATHER        1                   members            all counts
 *   ALL_TO_ALL        members             members            -
 *   BROADCAST         1 if root, else 0   0 if root, else 1  count
 *   BARRIER           0                   0                  -
 *
 * A send and its receive are a BROADCAST over the two ranks, with a tag that no collective has.
 *
 * Views of a reduction are ranges. The digest is over kind, type, operation and root as well: it
 * must be the same on all members. Counts that only two members share are compared pair by pair.
 */
#ifndef SEQSYNC_PROTO_COLLECT_H
#define SEQSYNC_PROTO_COLLECT_H

#include "proto/wire.h"
#include "proto/worker.pb-c.h"

#include <seqsync/collective.h>
#include <stdbool.h>

#define COLLECT_GROUP_BYTES_MAX (SEQSYNC_RANKS_MAX / 8)
/* That a rank gives, or takes. A buffer is no bound: a view may name an element many times. */
#define COLLECT_ELEMENTS_MAX (UINT64_C(1) << 36)

/* NULL, or a static sentence. */
const char *collect_check(const Seqsync__Worker__Collect *message);

/* Whether a sum of @dtype can travel in bf16 or int8. */
bool collect_can_encode(uint32_t dtype);

/* NULL, or a static sentence why elements of @dtype cannot be reduced with @op. */
const char *collect_check_op(uint32_t dtype, uint32_t op);

bool collect_is_integer(uint32_t dtype);
bool collect_reduces(uint32_t kind);
bool collect_has_rank(const Seqsync__Worker__Collect *message, uint32_t rank);
uint32_t collect_member_count(const Seqsync__Worker__Collect *message);

/* Copies a view out of the packed bytes, which need not be aligned. */
struct seqsync_view collect_view(const ProtobufCBinaryData *views, uint32_t i);
static inline uint32_t collect_view_count(const ProtobufCBinaryData *views)
{
    return (uint32_t)(views->len / sizeof(struct seqsync_view));
}

/* NULL, or why rank @rank cannot send this, whatever its buffers: the numbers of views, and that
 * what it gives itself is what it takes. */
const char *collect_check_rank(const Seqsync__Worker__Collect *message, uint32_t rank);

/* NULL, or what is wrong with the message's from_views or to_views, whichever @views are, in a
 * buffer of @bytes. */
const char *collect_check_views(const Seqsync__Worker__Collect *message,
                                const ProtobufCBinaryData *views, uint64_t bytes);

/* Of a checked ALL_REDUCE; 0 of any other. */
uint64_t collect_all_reduce_count(const Seqsync__Worker__Collect *message);

/* Of a checked message. */
uint64_t collect_digest(const Seqsync__Worker__Collect *message, uint32_t rank);

/* Of a checked ALL_TO_ALL; 0 of any other. The sum over all members is 0 if each pair's counts are
 * the same on both sides, and surely not by accident otherwise. */
uint64_t collect_balance(const Seqsync__Worker__Collect *message, uint32_t rank);

#endif
