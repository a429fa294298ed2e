/* What ranks can still take. */
#include "daemon/plan/search/search.h"

struct search_room search_room(const struct search *search, uint32_t rank_index)
{
    const struct search_rank *rank = &search->ranks[rank_index];

    return (struct search_room){.cost = rank->cost_most - rank->cost,
                                .tokens = rank->token_most - rank->tokens};
}

uint32_t search_roomiest(const struct search *search)
{
    uint32_t best = 0;
    int64_t best_room = INT64_MIN;

    for (uint32_t i = 0; i < search->rank_count; i++) {
        const uint32_t r = search->rank_order[i];
        const struct search_room room = search_room(search, r);
        const int64_t worth = room.cost / search->token_weight;
        const int64_t least = worth < room.tokens ? worth : room.tokens;
        if (least > best_room) {
            best = r;
            best_room = least;
        }
    }
    return best;
}
