/* Offsets of a job's arenas, receive buffer and dK/dV partial sums under a plan. */
#include "daemon/base/num.h"
#include "daemon/job/planning/planning.h"
#include "daemon/plan/cost/heads.h"

#include <stdlib.h>
#include <string.h>

/* Numbers the rows of partials that come to this node, or else those that go from it. */
static void number_partials(const struct job *job, const struct plan *plan, uint32_t s,
                            bool incoming, struct job_layouts *ret)
{
    const struct plan_space *space = &plan->spaces[s];

    for (uint32_t m = 0; m < space->move_count; m++) {
        const struct plan_move *move = &space->moves[m];
        const uint32_t to = incoming ? job->rank_nodes[move->holder] : move->node;
        if (to == job->host->node) {
            ret->move_rows[s][m] = ret->partial_rows[s];
            ret->partial_rows[s] += move->rows;
        }
    }
}

/* Of exchanges in berths, partials come to one place after the other, and go from the berths. */
static bool layout_partials(const struct plan_order *order, struct job_layouts *ret)
{
    const struct job *job = order->job;
    const struct plan *plan = order->plan;
    int64_t incoming[SEQSYNC_SPACES_N];
    size_t shared = 0;

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &plan->spaces[s];
        ret->move_rows[s] = malloc((space->move_count + 1) * sizeof(int64_t));
        if (ret->move_rows[s] == NULL) {
            return false;
        }
        memset(ret->move_rows[s], -1, space->move_count * sizeof(int64_t));
        number_partials(job, plan, s, /* incoming= */ true, ret);
        incoming[s] = ret->partial_rows[s];
        number_partials(job, plan, s, /* incoming= */ false, ret);
    }
    for (uint32_t e = 0; e < order->schema.exchange_count; e++) {
        size_t bytes;
        const struct seqsync_exchange_shape *shape = &job->exchanges[e];
        const int64_t rows =
            ret->in_berths[e] ? incoming[shape->space] : ret->partial_rows[shape->space];
        ret->partial_offsets[e] = ret->in_berths[e] ? 0 : ret->partial_bytes;
        if (shape->forward_only != 0 || ret->by_heads[e] || job->formats[e].is_alias) {
            continue;
        }
        const struct arena_row row = arena_row(&order->schema, e);
        if (!num_mul_size(&bytes, (size_t)rows, row.dk + row.dv) ||
            !num_round_up(&bytes, bytes, ARENA_ALIGN)) {
            return false;
        }
        if (ret->in_berths[e]) {
            shared = bytes > shared ? bytes : shared;
        } else if (!num_add_size(&ret->partial_bytes, ret->partial_bytes, bytes)) {
            return false;
        }
    }
    for (uint32_t e = 0; e < order->schema.exchange_count; e++) {
        ret->partial_offsets[e] += ret->in_berths[e] ? ret->partial_bytes : 0;
    }
    return num_add_size(&ret->partial_bytes, ret->partial_bytes, shared);
}

bool job_layout(const struct plan_order *order, struct job_layouts *ret)
{
    const struct job *job = order->job;
    const struct plan *plan = order->plan;
    struct arena_schema schema = order->schema;
    const size_t planes = 2 * (size_t)schema.exchange_count;
    int64_t inbox_rows[SEQSYNC_SPACES_N];

    ret->cuts = malloc(((size_t)job->world_size + 1) * sizeof(*ret->cuts));
    ret->planes = malloc(((job->local_count + 1) * planes + 1) * sizeof(*ret->planes));
    if (ret->cuts == NULL || ret->planes == NULL) {
        return false;
    }
    heads_cut(plan, ret->cuts);
    memcpy(ret->by_heads, order->by_heads, sizeof(ret->by_heads));
    memcpy(ret->in_berths, order->in_berths, sizeof(ret->in_berths));
    if (order->berth_count > 0) {
        ret->berths = plan_order_berths(order, job->host->node, order->berth_count);
    }
    ret->berths.exchanges = ret->in_berths;
    schema.by_heads = ret->by_heads;
    schema.berths = ret->berths;
    for (uint32_t i = 0; i < job->local_count; i++) {
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            ret->rows[i][s] = plan->spaces[s].parts[job->local_ranks[i]].rows;
        }
    }
    for (uint32_t i = 0; i < job->local_count; i++) {
        struct arena_rows rows = {.near_rows =
                                      arena_near_rows((const int64_t(*)[SEQSYNC_SPACES_N])ret->rows,
                                                      job->local_count, i)};
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            const struct plan_part *part = &plan->spaces[s].parts[job->local_ranks[i]];
            rows.rows[s] = part->rows;
            rows.return_rows[s] = ret->return_rows[i][s] = part->return_rows;
        }
        if (!arena_rank_layout(&schema, &rows, ret->planes + i * planes, &ret->ranks[i])) {
            return false;
        }
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        inbox_rows[s] = plan->spaces[s].inbox_rows[job->host->node];
    }
    return arena_inbox_layout(&schema, inbox_rows, (const int64_t(*)[SEQSYNC_SPACES_N])ret->rows,
                              ret->planes + job->local_count * planes, &ret->inbox) &&
           layout_partials(order, ret);
}
