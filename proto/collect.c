#include "proto/collect.h"

#include "proto/view.h"

#define XXH_INLINE_ALL
#include <seqsync/exchange.h>
#include <string.h>
#include <xxhash.h>

_Static_assert(WIRE_COLLECT_SLOTS == SEQSYNC_COLLECTIVES_MAX + SEQSYNC_TRANSFERS_MAX + 1,
               "each has a slot, and the library has one of its own");

bool collect_is_integer(uint32_t dtype)
{
    return dtype == SEQSYNC_I64 || (dtype >= SEQSYNC_I32 && dtype <= SEQSYNC_I16);
}

const char *collect_check_op(uint32_t dtype, uint32_t op)
{
    switch (op) {
    case SEQSYNC_SUM:
    case SEQSYNC_MIN:
    case SEQSYNC_MAX:
        return NULL;
    case SEQSYNC_AVG:
        return collect_is_integer(dtype) ? "SEQSYNC_AVG needs a floating-point type" : NULL;
    case SEQSYNC_PRODUCT:
        return dtype == SEQSYNC_BF16 || dtype == SEQSYNC_F16
                   ? "SEQSYNC_PRODUCT needs f32, f64 or an integer type"
                   : NULL;
    case SEQSYNC_SUM_WRAP:
    case SEQSYNC_BAND:
    case SEQSYNC_BOR:
    case SEQSYNC_BXOR:
        return collect_is_integer(dtype)
                   ? NULL
                   : "SEQSYNC_SUM_WRAP and the bitwise operations need an integer type";
    default:
        return "no such operation";
    }
}

bool collect_reduces(uint32_t kind)
{
    return kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE ||
           kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_REDUCE_SCATTER;
}

bool collect_has_rank(const Seqsync__Worker__Collect *message, uint32_t rank)
{
    return rank / 8 < message->group.len && (message->group.data[rank / 8] >> rank % 8 & 1) != 0;
}

uint32_t collect_member_count(const Seqsync__Worker__Collect *message)
{
    uint32_t count = 0;

    for (size_t i = 0; i < message->group.len; i++) {
        count += (uint32_t)__builtin_popcount(message->group.data[i]);
    }
    return count;
}

struct seqsync_view collect_view(const ProtobufCBinaryData *views, uint32_t i)
{
    struct seqsync_view view;

    memcpy(&view, views->data + (size_t)i * sizeof(view), sizeof(view));
    return view;
}

bool collect_can_encode(uint32_t dtype)
{
    return dtype == SEQSYNC_F32 || dtype == SEQSYNC_BF16 || dtype == SEQSYNC_F16;
}

static bool has_valid_wire(const Seqsync__Worker__Collect *message)
{
    if (message->wire == SEQSYNC_WIRE_EXACT) {
        return message->residual == 0;
    }
    return message->wire <= SEQSYNC_WIRE_INT8 &&
           message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE &&
           message->op == SEQSYNC_SUM && collect_can_encode(message->dtype);
}

const char *collect_check(const Seqsync__Worker__Collect *message)
{
    const bool barrier = message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BARRIER;

    if (message->kind < SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE ||
        message->kind > SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BARRIER) {
        return "collect: no such kind";
    }
    if (message->slot >= WIRE_COLLECT_SLOTS || message->root >= SEQSYNC_RANKS_MAX) {
        return "collect: slot or root are out of their limits";
    }
    if (barrier ? message->dtype != 0 : seqsync_dtype_bytes(message->dtype) == 0) {
        return "collect: no such type";
    }
    if (collect_reduces(message->kind) ? collect_check_op(message->dtype, message->op) != NULL
                                       : message->op != 0) {
        return "collect: no such operation";
    }
    if (!has_valid_wire(message)) {
        return "collect: no such wire format";
    }
    if (message->group.len == 0 || message->group.len > COLLECT_GROUP_BYTES_MAX) {
        return "collect: a group of no ranks, or beyond all ranks";
    }
    return message->from_views.len % sizeof(struct seqsync_view) == 0 &&
                   message->to_views.len % sizeof(struct seqsync_view) == 0
               ? NULL
               : "collect: not whole views";
}

/* Elements of a view, 0 if it makes no sense. */
static uint64_t view_elements(const ProtobufCBinaryData *views, uint32_t i)
{
    const struct seqsync_view view = collect_view(views, i);
    uint64_t count = 0, end;

    return view_measure(&view, &count, &end) ? count : 0;
}

/* The place of @rank among the members. */
static uint32_t member_place(const Seqsync__Worker__Collect *message, uint32_t rank)
{
    uint32_t place = 0;

    for (uint32_t i = 0; i < rank; i++) {
        place += collect_has_rank(message, i);
    }
    return place;
}

const char *collect_check_rank(const Seqsync__Worker__Collect *message, uint32_t rank)
{
    const uint32_t members = collect_member_count(message);
    const bool is_root = rank == message->root;
    uint32_t from = 0, to = 0;

    if (!collect_has_rank(message, rank)) {
        return "it begins a collective over a group that it is not in";
    }
    const uint32_t own = member_place(message, rank);
    switch (message->kind) {
    case SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BROADCAST:
        if (!collect_has_rank(message, message->root)) {
            return "it begins a broadcast whose root is not in the group";
        }
        from = is_root;
        to = !is_root;
        break;
    case SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BARRIER:
        break;
    default:
        from = message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_REDUCE_SCATTER ||
                       message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_TO_ALL
                   ? members
                   : 1;
        to = message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_GATHER ||
                     message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_TO_ALL
                 ? members
                 : 1;
    }
    if (collect_view_count(&message->from_views) != from ||
        collect_view_count(&message->to_views) != to) {
        return "it begins a collective with a wrong number of views";
    }
    if (from > 0 && to > 0 &&
        view_elements(&message->from_views, from > 1 ? own : 0) !=
            view_elements(&message->to_views, to > 1 ? own : 0)) {
        return "it gives itself another number of elements than it takes";
    }
    return NULL;
}

const char *collect_check_views(const Seqsync__Worker__Collect *message,
                                const ProtobufCBinaryData *views, uint64_t bytes)
{
    const size_t element = seqsync_dtype_bytes(message->dtype);
    const bool written = views == &message->to_views;
    uint64_t elements = 0;

    if (element == 0 && collect_view_count(views) > 0) { /* a barrier has none */
        return "it has elements of an unknown type";
    }
    for (uint32_t i = 0; i < collect_view_count(views); i++) {
        const struct seqsync_view view = collect_view(views, i);
        uint64_t count, end;
        if (!view_measure(&view, &count, &end) || end > bytes / element) {
            return "a view is not inside its buffer";
        }
        if (count > COLLECT_ELEMENTS_MAX - elements) {
            return "views of more elements than a collective can have";
        }
        elements += count;
        if (collect_reduces(message->kind) && count > 0 && !view_is_range(&view)) {
            return "a view of a reduction is no range";
        }
        if (written && !view_is_distinct(&view)) {
            return "a view that is written to names an element twice";
        }
    }
    return NULL;
}

uint64_t collect_all_reduce_count(const Seqsync__Worker__Collect *message)
{
    return message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE
               ? view_elements(&message->from_views, 0)
               : 0;
}

uint64_t collect_digest(const Seqsync__Worker__Collect *message, uint32_t rank)
{
    const uint64_t head[] = {(uint64_t)message->kind, message->dtype, message->op, message->root,
                             message->wire};
    const ProtobufCBinaryData *views = &message->from_views;
    XXH3_state_t state;

    XXH3_INITSTATE(&state);
    (void)XXH3_64bits_reset(&state);
    (void)XXH3_64bits_update(&state, head, sizeof(head));
    if (message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_GATHER ||
        (message->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BROADCAST &&
         rank != message->root)) {
        views = &message->to_views;
    }
    if (message->kind != SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_TO_ALL) {
        for (uint32_t i = 0; i < collect_view_count(views); i++) {
            const uint64_t count = view_elements(views, i);
            (void)XXH3_64bits_update(&state, &count, sizeof(count));
        }
    }
    const uint64_t digest = XXH3_64bits_digest(&state);
    return digest != 0 ? digest : 1;
}

static uint64_t pair_hash(uint32_t from, uint32_t to, uint64_t count)
{
    const uint64_t pair[] = {from, to, count};

    return count != 0 ? XXH3_64bits(pair, sizeof(pair)) : 0;
}

uint64_t collect_balance(const Seqsync__Worker__Collect *message, uint32_t rank)
{
    uint64_t balance = 0;
    uint32_t place = 0;

    if (message->kind != SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_TO_ALL) {
        return 0;
    }
    for (uint32_t other = 0; other < 8 * message->group.len; other++) {
        if (collect_has_rank(message, other)) {
            balance += pair_hash(rank, other, view_elements(&message->from_views, place));
            balance -= pair_hash(other, rank, view_elements(&message->to_views, place));
            place++;
        }
    }
    return balance;
}
