#include "client/ctl/plan/plan_memory.h"

#include "daemon/plan/placement/deal.h"

/* What all ranks together may hold, over what there is: the closer, the less is left of the first
 * plan, which is the fastest. */
static const double rooms[PLAN_MEMORY_ROUNDS] = {1.5,  1.5,  1.3, 1.2, 1.12, 1.08,
                                                 1.05, 1.02, 1,   1,   1,    1};

/* Of an equal share of the tokens. */
#define LEAST_PART 16

bool plan_memory_fits(const struct plan_known *known, const struct cost_rank *ranks,
                      uint32_t rank_count)
{
    for (uint32_t r = 0; known->has_memory && r < rank_count; r++) {
        if (ranks[r].memory_bytes > known->memory_bytes[r]) {
            return false;
        }
    }
    return true;
}

int64_t plan_memory_most(const struct cost_rank *ranks, uint32_t rank_count)
{
    int64_t most = 0;

    for (uint32_t r = 0; r < rank_count; r++) {
        most = ranks[r].memory_bytes > most ? ranks[r].memory_bytes : most;
    }
    return most;
}

void plan_memory_limit(const struct plan_known *known, const struct cost_rank *ranks,
                       uint32_t rank_count, uint32_t round, int64_t *tokens)
{
    double weights[SEQSYNC_RANKS_MAX] = {0};
    double most = 0;
    uint32_t fullest = 0;
    int64_t total = 0;

    for (uint32_t r = 0; r < rank_count; r++) {
        /* One that holds nothing, and takes nothing, could hold as much as any. */
        const double held = (double)ranks[r].tokens + 1, needs = (double)ranks[r].memory_bytes + 1;
        const double has = (double)known->memory_bytes[r];
        weights[r] = round == PLAN_MEMORY_ROUNDS - 1   ? 1
                     : round == PLAN_MEMORY_ROUNDS - 2 ? has
                                                       : has * held / needs;
        fullest = weights[r] > most ? r : fullest;
        most = weights[r] > most ? weights[r] : most;
        total += ranks[r].tokens;
    }
    deal_tokens((int64_t)(rooms[round] * (double)total), weights, rank_count, tokens);
    /* A rank that has room for next to nothing would need more for what its tokens read. */
    for (uint32_t r = 0; r < rank_count; r++) {
        if (tokens[r] < total / rank_count / LEAST_PART) {
            tokens[fullest] += tokens[r];
            tokens[r] = 0;
        }
    }
}

int plan_memory_refuse(int64_t enough, uint32_t rank_count, struct error *error)
{
    error_set(error, EX_DATAERR, "MEMORY", "the batch does not fit into the ranks' memory");
    error_cause(error, "no plan was found in which each rank has room for keys, values and their "
                       "gradients, even if those of other nodes come one rank after the other");
    return error_hint(error, "give each of %u ranks %.1f MiB, or take sequences out of the batch",
                      rank_count, (double)enough / (1 << 20) + 0.1);
}
