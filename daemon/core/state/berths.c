#include "daemon/core/state/berths.h"

#include <assert.h>

void berths_reset(struct berths *berths, uint32_t count)
{
    berths->count = count;
    berths->begun = 0;
    berths->current = 0;
    berths->visits = 0;
    memset(berths->begun_by, 0, sizeof(berths->begun_by));
    for (uint32_t i = 0; i < count; i++) {
        berths->items[i] = (struct berth){.state = BERTH_FREE};
    }
}

int berths_begin(struct berths *berths, uint32_t local, uint32_t exchange, bool backward,
                 uint32_t number)
{
    const uint32_t at = berths->begun_by[local];
    struct berth_pass *pass = &berths->passes[at % BERTHS_PASSES_MAX];

    if (at < berths->begun) {
        if (pass->exchange != exchange || pass->backward != backward) {
            return BERTHS_OTHER;
        }
        berths->begun_by[local]++;
        return 0;
    }
    if (at > berths->current + 1) {
        return BERTHS_AHEAD;
    }
    *pass = (struct berth_pass){.exchange = exchange, .number = number, .backward = backward};
    berths->begun_by[local]++;
    berths->begun++;
    return BERTHS_NEW;
}

/* The berth of the next holder, whoever is in it; NULL if no rank has begun a pass that lacks one.
 */
static struct berth *next_berth(const struct berths *berths, const struct exchange_plan *plan)
{
    const bool is_over = berths->visits == plan->receive_count;

    if (berths->count == 0 || berths->current + is_over >= berths->begun) {
        return NULL;
    }
    return &berths->items[is_over ? 0 : berths->visits % berths->count];
}

const struct berth *berths_ask(struct berths *berths, const struct exchange_plan *plan)
{
    struct berth *berth = next_berth(berths, plan);

    if (berth == NULL || berth->state != BERTH_FREE) {
        return NULL;
    }
    if (berths->visits == plan->receive_count) {
        berths->current++;
        berths->visits = 0;
    }
    const uint32_t holder = plan->visits[berths->visits++].holder;
    const int32_t need = returns_find(&plan->returns, holder);
    assert(need >= 0); /* whose rows are read gets dK/dV for them */
    *berth = (struct berth){.state = BERTH_ASKED,
                            .pass = berths->passes[berths->current % BERTHS_PASSES_MAX],
                            .holder = holder,
                            .readers = plan->returns.needs[need].ranks};
    return berth;
}

struct berth *berths_find(const struct berths *berths, uint32_t exchange, uint32_t holder,
                          enum berth_state state)
{
    for (uint32_t i = 0; i < berths->count; i++) {
        struct berth *berth = &berths->items[i];
        if (berth->state == state && berth->holder == holder && berth->pass.exchange == exchange) {
            return berth;
        }
    }
    return NULL;
}

const struct berth *berths_held(const struct berths *berths, uint32_t local)
{
    for (uint32_t i = 0; i < berths->count; i++) {
        const struct berth *berth = &berths->items[i];
        if (berth->state != BERTH_FREE && (berth->readers >> local & 1) != 0) {
            return berth;
        }
    }
    return NULL;
}

uint64_t berths_blockers(const struct berths *berths, const struct exchange_plan *plan)
{
    const struct berth *next = next_berth(berths, plan);

    for (uint32_t i = 0; i < berths->count; i++) {
        if (berths->items[i].state == BERTH_ASKED) {
            return 0;
        }
    }
    return next != NULL && next->state == BERTH_HERE ? next->readers : 0;
}

bool berths_missing(const struct berths *berths, uint32_t exchange, struct rank_set *ret)
{
    bool any = false;

    for (uint32_t i = 0; i < berths->count; i++) {
        const struct berth *berth = &berths->items[i];
        if (berth->state == BERTH_ASKED && berth->pass.exchange == exchange) {
            rank_set_add(ret, berth->holder);
            any = true;
        }
    }
    return any;
}
