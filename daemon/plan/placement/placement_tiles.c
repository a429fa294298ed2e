/* How many tiles a placement may cut a batch into. */
#include <stdbool.h>

#include "daemon/plan/model/geometry.h"
#include "daemon/plan/placement/placement.h"

/* No fewer than the chunks that meet @tokens tokens of one sequence. */
static int64_t chunks_at_most(int64_t tokens, int64_t chunks)
{
    return tokens < chunks ? tokens : chunks;
}

/* No fewer than the tiles of self-attention through one mask, of a sequence in @cut chunks. */
static int64_t tiles_of(const struct sight *sight, int64_t cut, bool are_equal)
{
    const struct reach reach = geometry_reach(sight);
    const int64_t chunks = chunks_at_most(sight->tokens, cut);
    const int64_t length = sight->tokens / cut > 0 ? sight->tokens / cut : 1;
    /* A chunk is at most length + 1 long, and its reach may begin and end inside a chunk. */
    const int64_t met = (reach.before + reach.after) / length + 5;

    return are_equal && met < chunks ? chunks * met + geometry_blocks(sight)
                                     : geometry_tiles(sight, chunks, chunks);
}

int64_t placement_tiles_at_most(const struct plan_input *input, uint32_t placement)
{
    const struct seqsync_batch *batch = input->batch;
    const bool is_zigzag = placement == SEQSYNC_PLACE_ZIGZAG;
    const bool are_equal = batch->share_count == 0;
    const int64_t ranks = input->rank_count;
    int64_t total = 0, context_total = 0, tiles = 0;

    for (uint32_t s = 0; s < batch->sequence_count; s++) {
        total += batch->sequences[s].tokens;
        context_total += batch->sequences[s].context_tokens;
    }
    /* A contiguous run of n tokens meets at most n / share + 2 ranks' runs, share rounded down. */
    const int64_t share = total / ranks > 0 ? total / ranks : 1;
    const int64_t context_share = context_total / ranks > 0 ? context_total / ranks : 1;
    for (uint32_t s = 0; s < batch->sequence_count; s++) {
        const struct seqsync_sequence *sequence = &batch->sequences[s];
        const int64_t runs = are_equal ? sequence->tokens / share + 2 : ranks;
        const int64_t cut = is_zigzag ? 2 * ranks : runs;
        const int64_t context_cut = batch->context_role == SEQSYNC_REPLICATED
                                        ? 1
                                        : sequence->context_tokens / context_share + 2;
        for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
            if (seqsync_space_is_tokens(space) && geometry_has(batch, space)) {
                const struct sight sight = geometry_sight(batch, space, s);
                tiles += tiles_of(&sight, cut, are_equal);
            }
        }
        tiles += chunks_at_most(sequence->tokens, cut) *
                 chunks_at_most(sequence->context_tokens, context_cut);
    }
    return tiles;
}
