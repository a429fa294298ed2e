#include "client/lib/intranode/short.h"

#include "client/lib/intranode/float_mode.h"
#include "proto/allreduce.h"

#include <string.h>

void seqsync__short_init(struct seqsync__short *shortway, uint8_t *data, uint32_t local,
                         uint32_t local_count)
{
    *shortway = (struct seqsync__short){.local = local, .local_count = local_count};
    seqsync__patience_init(&shortway->patience, local_count);
    if (arena_short_layout(local_count, &shortway->layout)) {
        shortway->data = data;
    }
}

/* ---- where things are ---- */

static _Atomic uint64_t *turn_state(const struct seqsync__short *shortway, uint64_t number)
{
    const size_t at = shortway->layout.state[number % ARENA_SHORT_TURNS];

    return (_Atomic uint64_t *)(void *)(shortway->data + at);
}

/* Of a rank, or of the result: place local_count. */
static uint8_t *turn_slot(const struct seqsync__short *shortway, uint64_t number, uint32_t place)
{
    return shortway->data + shortway->layout.slots[number % ARENA_SHORT_TURNS] +
           place * shortway->layout.slot_bytes;
}

static uint8_t *slot_values(uint8_t *slot)
{
    return slot + sizeof(struct arena_short_head);
}

/* ---- the last one to come ---- */

/* Not inlined: see float_mode.h. */
static __attribute__((noinline)) bool short_run(const struct allreduce *call, uint8_t *ret)
{
    return allreduce_run(call, ret);
}

bool seqsync__short_compute(const uint8_t *slots, size_t stride, uint32_t rank_count,
                            const struct seqsync__short_call *call, uint8_t *ret)
{
    const struct allreduce reduce = {.values = slots,
                                     .stride = stride,
                                     .rank_count = rank_count,
                                     .dtype = call->dtype,
                                     .op = call->op,
                                     .bytes = call->bytes};
    const unsigned mode = seqsync__float_mode_begin();
    const bool fits = short_run(&reduce, ret);

    seqsync__float_mode_end(mode);
    return fits;
}

static bool ranks_agree(const struct seqsync__short *shortway,
                        const struct seqsync__short_call *call)
{
    bool same = true;

    for (uint32_t place = 0; place < shortway->local_count; place++) {
        struct arena_short_head head;
        memcpy(&head, turn_slot(shortway, call->number, place), sizeof(head));
        same &= head.dtype == call->dtype && head.op == call->op && head.bytes == call->bytes;
    }
    return same;
}

static int short_conclude(const struct seqsync__short *shortway, _Atomic uint64_t *state,
                          const struct seqsync__short_call *call)
{
    const bool done = ranks_agree(shortway, call) &&
                      seqsync__short_compute(
                          slot_values(turn_slot(shortway, call->number, 0)),
                          shortway->layout.slot_bytes, shortway->local_count, call,
                          slot_values(turn_slot(shortway, call->number, shortway->local_count)));

    return seqsync__turn_end(state, call->number, done);
}

int seqsync__short_reduce(const struct seqsync__short *shortway,
                          const struct seqsync__short_call *call, void *values)
{
    _Atomic uint64_t *state = turn_state(shortway, call->number);
    uint8_t *slot = turn_slot(shortway, call->number, shortway->local);
    const struct arena_short_head head = {
        .dtype = call->dtype, .op = call->op, .bytes = call->bytes};

    memcpy(slot, &head, sizeof(head));
    if (call->bytes > 0) {
        memcpy(slot_values(slot), values, call->bytes);
    }
    const uint32_t entered = seqsync__turn_enter(state, call->number, shortway->local_count);
    if (entered == 0) {
        return SEQSYNC__SHORT_DAEMON;
    }
    const int r = entered == shortway->local_count
                      ? short_conclude(shortway, state, call)
                      : seqsync__turn_wait(state, call->number, &shortway->patience, false);
    if (r == 0 && call->bytes > 0) {
        memcpy(values, slot_values(turn_slot(shortway, call->number, shortway->local_count)),
               call->bytes);
    }
    return r;
}
