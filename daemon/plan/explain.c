#include "daemon/plan/explain.h"

#include "daemon/plan/model/geometry.h"

void explain_ranks(const struct plan *plan, uint32_t space, int64_t row_bytes,
                   struct explain_rank *ret)
{
    const struct plan_space *of = &plan->spaces[space];

    for (uint32_t r = 0; r < plan->rank_count; r++) {
        ret[r] = (struct explain_rank){
            .tokens = plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r].rows,
            .area = of->parts[r].area,
        };
    }
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        for (uint32_t s = 0; s < of->parts[r].source_count; s++) {
            const struct seqsync_source *source = &of->parts[r].sources[s];
            const int64_t bytes = source->return_rows * row_bytes;
            ret[r].bytes_in += bytes;
            ret[r].bytes_in_remote += source->local ? 0 : bytes;
            ret[source->rank].bytes_out += bytes;
        }
    }
    for (uint32_t m = 0; m < of->move_count; m++) {
        ret[of->moves[m].holder].bytes_sent += of->moves[m].rows * row_bytes;
    }
}

int64_t explain_tiles(const struct plan *plan)
{
    const struct seqsync_batch batch = plan_batch(plan);
    int64_t tiles = 0;

    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const struct plan_part *part = &plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r];
        for (uint32_t c = 0; c < part->chunk_count; c++) {
            /* The last chunk of a sequence tells how many it has. */
            const struct seqsync_chunk *last = &part->chunks[c];
            for (uint32_t space = 0; last->next_rank < 0 && space < SEQSYNC_SPACES_N; space++) {
                if (geometry_has(&batch, space)) {
                    const struct sight sight = geometry_sight(&batch, space, last->sequence);
                    tiles += geometry_tiles(&sight, last->turn + 1, last->turn + 1);
                }
            }
        }
    }
    return tiles;
}

static uint64_t space_bytes(const struct plan *plan, const struct plan_space *of)
{
    uint64_t bytes = plan->rank_count * sizeof(*of->parts) + plan->node_count * sizeof(int64_t) +
                     of->move_count * sizeof(*of->moves) + of->range_count * sizeof(*of->ranges) +
                     of->sum_count * sizeof(*of->sums) + of->term_count * sizeof(*of->terms);

    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const struct plan_part *part = &of->parts[r];
        bytes +=
            part->chunk_count * sizeof(*part->chunks) + part->tile_count * sizeof(*part->tiles) +
            part->source_count * sizeof(*part->sources) + part->need_count * sizeof(*part->needs);
    }
    return bytes;
}

uint64_t explain_bytes(const struct plan *plan)
{
    uint64_t bytes = sizeof(*plan) + plan->sequence_count * sizeof(*plan->sequences) +
                     SEQSYNC_SPACES_N * (plan->sequence_count + 1) * sizeof(int64_t) +
                     plan->loan_count * sizeof(*plan->loans) +
                     plan->node_count * sizeof(*plan->spared_rows) +
                     plan->rectangle_count * sizeof(*plan->rectangles) +
                     (plan->bands ? plan->rectangle_count * sizeof(*plan->bands) : 0) +
                     plan->rank_count * sizeof(*plan->rank_nodes);

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        bytes += space_bytes(plan, &plan->spaces[s]);
        bytes += plan->masks[s] ? plan->sequence_count * sizeof(*plan->masks[s]) : 0;
    }
    return bytes;
}
