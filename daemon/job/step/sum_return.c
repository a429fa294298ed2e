#include "daemon/job/step/sum_job.h"
#include "daemon/math/reduce.h"

#include <assert.h>
#include <string.h>

/* First of the rows that a rank returns for @holder, whose rows it reads. */
static int64_t return_row(const struct plan_part *part, uint32_t holder)
{
    const struct seqsync_source *source = part->sources;

    while (source->rank != holder) {
        source++;
    }
    return source->return_row;
}

/* Source planes of one term: the return buffer of a local rank, or the partial that another node
 * sent. */
static void term_planes(const struct sum_job *sum, const struct plan_term *term, size_t k_row,
                        size_t v_row, const float **ret_dk, const float **ret_dv)
{
    const struct job *job = sum->job;
    const uint32_t space = job->exchanges[sum->order.id].space;

    if (term->from_node) {
        const struct plan_move *move = job_move(job, space, sum->order.part, term->from);
        float *dk, *dv;
        assert(move != NULL);
        job_partial_planes(job, sum->order.id, move, &dk, &dv);
        *ret_dk = dk + (size_t)(term->row - move->inbox_row) * k_row;
        *ret_dv = dv + (size_t)(term->row - move->inbox_row) * v_row;
        return;
    }
    const int32_t local = job_local_index(job, term->from);
    const uint32_t slot = arena_return_slot(&job->schema, sum->order.id);
    assert(local >= 0);
    const uint8_t *arena = job->step_memory.arenas[local].data;
    if (job->in_berths[sum->order.id] && job_local_index(job, sum->order.part) < 0) {
        const struct arena_moorings *berths = &job->rank_layouts[local].berths;
        const uint32_t berth = job_berth(job, sum->order.part);
        const size_t row =
            (size_t)(term->row -
                     return_row(&job->plan->spaces[space].parts[term->from], sum->order.part));
        *ret_dk =
            (const float *)(const void *)(arena + arena_berth(berths, berth, 0)) + row * k_row;
        *ret_dv =
            (const float *)(const void *)(arena + arena_berth(berths, berth, 1)) + row * v_row;
        return;
    }
    *ret_dk = (const float *)(const void *)(arena + job->rank_layouts[local].return_k[slot]) +
              (size_t)term->row * k_row;
    *ret_dv = (const float *)(const void *)(arena + job->rank_layouts[local].return_v[slot]) +
              (size_t)term->row * v_row;
}

/* First elements of the planes that the holder's sums of this node go to, and the row that lies
 * there. */
static void sum_planes(const struct sum_job *sum, float **ret_dk, float **ret_dv, int64_t *ret_row)
{
    const struct job *job = sum->job;
    const int32_t local = job_local_index(job, sum->order.part);

    if (local >= 0) {
        const uint32_t slot = arena_return_slot(&job->schema, sum->order.id);
        *ret_dk =
            (float *)(void *)(job->step_memory.inbox.data + job->inbox_layout.sum_k[local][slot]);
        *ret_dv =
            (float *)(void *)(job->step_memory.inbox.data + job->inbox_layout.sum_v[local][slot]);
        *ret_row = 0;
        return;
    }
    const struct plan_move *move =
        job_move(job, job->exchanges[sum->order.id].space, sum->order.part, job->host->node);
    assert(move != NULL);
    job_partial_planes(job, sum->order.id, move, ret_dk, ret_dv);
    *ret_row = move->inbox_row;
}

/* The plan's sums of one holder on this node: a run of the sorted list. */
static const struct plan_sum *holder_sums(const struct plan_space *space, uint32_t holder,
                                          uint32_t node, uint32_t *ret_count)
{
    uint32_t low = 0, high = space->sum_count;

    while (low < high) {
        const uint32_t mid = low + (high - low) / 2;
        const struct plan_sum *at = &space->sums[mid];
        if (at->holder < holder || (at->holder == holder && at->node < node)) {
            low = mid + 1;
        } else {
            high = mid;
        }
    }
    uint32_t end = low;
    while (end < space->sum_count && space->sums[end].holder == holder &&
           space->sums[end].node == node) {
        end++;
    }
    *ret_count = end - low;
    return &space->sums[low];
}

/* One plane of a sum. Of what is not finite, the rank is known if it is of this node. */
static void add_terms(struct sum_job *sum, const struct plan_term *terms, uint32_t count,
                      const float *const *planes, float *to, size_t n)
{
    int32_t culprit = -1;

    sum->nonfinite |= reduce_sum_f32(to, planes, count, n, 1, &culprit);
    if (sum->rank < 0 && culprit >= 0 && !terms[culprit].from_node) {
        sum->rank = (int32_t)terms[culprit].from;
    }
}

void sum_returns(struct sum_job *sum)
{
    const struct job *job = sum->job;
    const struct plan_space *space = &job->plan->spaces[job->exchanges[sum->order.id].space];
    const struct arena_row row = arena_row(&job->schema, sum->order.id);
    const size_t k_row = row.dk / sizeof(float), v_row = row.dv / sizeof(float);
    float *to_dk, *to_dv;
    int64_t to_row;
    uint32_t count;
    const struct plan_sum *sums = holder_sums(space, sum->order.part, job->host->node, &count);

    sum_planes(sum, &to_dk, &to_dv, &to_row);
    if (count == 0) {
        /* Nobody reads this rank's rows (they are replicated, say): the others' share is zero. */
        const int32_t local = job_local_index(job, sum->order.part);
        const int64_t rows = job->local_rows[local][job->exchanges[sum->order.id].space];
        memset(to_dk, 0, (size_t)rows * row.dk);
        memset(to_dv, 0, (size_t)rows * row.dv);
    }
    for (uint32_t i = 0; i < count; i++) {
        const struct plan_term *terms = &space->terms[sums[i].first_term];
        const float *dk[SEQSYNC_LOCAL_RANKS_MAX + SEQSYNC_NODES_MAX];
        const float *dv[SEQSYNC_LOCAL_RANKS_MAX + SEQSYNC_NODES_MAX];
        const size_t n = (size_t)sums[i].count;
        const size_t at = (size_t)(sums[i].row - to_row);
        assert(sums[i].term_count <= SEQSYNC_LOCAL_RANKS_MAX + SEQSYNC_NODES_MAX);
        for (uint32_t t = 0; t < sums[i].term_count; t++) {
            term_planes(sum, &terms[t], k_row, v_row, &dk[t], &dv[t]);
        }
        add_terms(sum, terms, sums[i].term_count, dk, to_dk + at * k_row, n * k_row);
        add_terms(sum, terms, sums[i].term_count, dv, to_dv + at * v_row, n * v_row);
        sum->read_bytes += sums[i].term_count * n * (row.dk + row.dv);
        lanes_progress();
    }
}
