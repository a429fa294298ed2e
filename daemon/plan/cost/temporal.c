#include "daemon/plan/cost/temporal.h"

#include "daemon/plan/cost/cost.h"

uint32_t temporal_layers(const struct plan_input *input)
{
    for (uint32_t s = 0; s < input->batch->sequence_count; s++) {
        if (input->batch->sequences[s].mask != SEQSYNC_MASK_SPATIAL) {
            return 0;
        }
    }
    return input->model ? (input->model->switches + 1) / 2 : 0;
}

uint32_t temporal_others(const struct plan_input *input, uint32_t layers)
{
    const uint32_t temporal = temporal_layers(input);

    if (temporal == 0) {
        return layers;
    }
    const uint32_t all = input->model->layers;
    return (layers * (all - temporal) + all - 1) / all;
}

double temporal_work(const struct plan *plan, const struct plan_input *input, uint32_t rank)
{
    const struct plan_part *part = &plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank];
    double work = 0;

    for (uint32_t c = 0; c < part->chunk_count; c++) {
        const struct seqsync_sequence *of = &input->batch->sequences[part->chunks[c].sequence];
        const int64_t frames = (of->tokens - 1) / of->block_tokens + 1;
        work += (double)part->chunks[c].count * (double)(frames + input->token_work);
    }
    return work;
}

double temporal_tokens(const struct plan *plan, uint32_t index, bool is_node)
{
    /* The chunks of each rank ascend by sequence, so they are merged. */
    struct {
        const struct seqsync_chunk *at;
        const struct seqsync_chunk *end;
    } lists[SEQSYNC_LOCAL_RANKS_MAX];
    uint32_t count = 0;
    double taken = 0;

    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const struct plan_part *part = &plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r];
        if ((is_node ? plan->rank_nodes[r] : r) == index) {
            lists[count].at = part->chunks;
            lists[count++].end = part->chunks + part->chunk_count;
        }
    }
    for (uint32_t s = 0; s < plan->sequence_count;) {
        uint32_t next = plan->sequence_count;
        double held = 0;
        for (uint32_t i = 0; i < count; i++) {
            for (; lists[i].at < lists[i].end && lists[i].at->sequence == s; lists[i].at++) {
                held += (double)lists[i].at->count;
            }
            if (lists[i].at < lists[i].end && lists[i].at->sequence < next) {
                next = lists[i].at->sequence;
            }
        }
        /* Of its places, it has as much already as of everything. */
        taken += held * (1 - held / (double)plan->sequences[s].tokens);
        s = next;
    }
    return taken;
}

double temporal_seconds(const struct plan *plan, const struct plan_input *input, uint32_t node)
{
    const struct plan_model *model = input->model;
    const double bytes = temporal_tokens(plan, node, /* is_node= */ true) * model->heads *
                         model->head_dim * model->element_bytes / (plan->node_count - 1);
    double receive = 0, send = 0;

    for (uint32_t other = 0; other < plan->node_count; other++) {
        if (other != node) {
            receive += cost_link(model, plan->node_count, node, other, bytes);
            send += cost_link(model, plan->node_count, other, node, bytes);
        }
    }
    return 2.0 * model->switches * (receive > send ? receive : send);
}
