/* A plan as the engine wants it: who sends what to whom, who sums what, what is attested. */
#include "daemon/base/err.h"
#include "daemon/job/planning/planning.h"

#include <assert.h>
#include <stdlib.h>

struct shape_arena {
    uint8_t *at;
    uint8_t *end;
};

static void *shape_take(struct shape_arena *arena, size_t count, size_t size)
{
    const size_t bytes = (count * size + 7) & ~(size_t)7;
    void *taken = arena->at;

    assert((size_t)(arena->end - arena->at) >= bytes);
    arena->at += bytes;
    return taken;
}

/* The contributors of one holder's sums on this node: a run of plan_sums. Ranks and nodes
 * ascending, each once. */
static void shape_return(const struct job *job, const struct plan_space *space, uint32_t first,
                         uint32_t count, struct shape_arena *arena, struct step_return *ret)
{
    bool ranks[SEQSYNC_RANKS_MAX] = {false};
    bool nodes[SEQSYNC_NODES_MAX] = {false};
    uint32_t rank_count = 0, node_count = 0;

    for (uint32_t i = first; i < first + count; i++) {
        const struct plan_sum *sum = &space->sums[i];
        for (uint32_t t = 0; t < sum->term_count; t++) {
            const struct plan_term *term = &space->terms[sum->first_term + t];
            bool *seen = term->from_node ? &nodes[term->from] : &ranks[term->from];
            rank_count += !*seen && !term->from_node;
            node_count += !*seen && term->from_node;
            *seen = true;
        }
    }
    uint32_t *rank_list = shape_take(arena, rank_count, sizeof(uint32_t));
    uint32_t *node_list = shape_take(arena, node_count, sizeof(uint32_t));
    uint32_t n = 0;
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        if (ranks[rank]) {
            rank_list[n++] = rank;
        }
    }
    n = 0;
    for (uint32_t node = 0; node < job->node_count; node++) {
        if (nodes[node]) {
            node_list[n++] = node;
        }
    }
    *ret = (struct step_return){.holder = space->sums[first].holder,
                                .rank_count = rank_count,
                                .node_count = node_count,
                                .ranks = rank_list,
                                .nodes = node_list};
}

/*
 * Local ranks that hold no rows, which can be any: their sums are empty, but they wait for them
 * like everybody else. Adds them to @returns[count], which stays in the order of holders; how many.
 */
static uint32_t shape_idle_returns(const struct job *job, struct step_return *returns,
                                   uint32_t count)
{
    uint32_t added = 0;

    for (uint32_t i = 0; i < job->local_count; i++) {
        bool found = false;
        for (uint32_t r = 0; r < count + added && !found; r++) {
            found = returns[r].holder == job->local_ranks[i];
        }
        if (!found) {
            uint32_t at = count + added++;
            for (; at > 0 && returns[at - 1].holder > job->local_ranks[i]; at--) {
                returns[at] = returns[at - 1];
            }
            returns[at] = (struct step_return){.holder = job->local_ranks[i]};
        }
    }
    return added;
}

/* What each local rank is to move, to check attestations. */
static const struct step_reads *shape_reads(const struct job *job, const struct plan_space *space,
                                            struct shape_arena *arena)
{
    struct step_reads *reads = shape_take(arena, job->local_count, sizeof(*reads));

    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct plan_part *part = &space->parts[job->local_ranks[i]];
        for (uint32_t k = 0; k < part->source_count; k++) {
            const struct seqsync_source *source = &part->sources[k];
            reads[i].local_rows += source->local != 0 ? source->return_rows : 0;
            reads[i].remote_rows += source->local != 0 ? 0 : source->return_rows;
        }
    }
    return reads;
}

/* Remote ranks after this node's first, or those before it, which come last. How many. */
static uint32_t shape_receives(const struct job *job, const struct plan_space *space, bool before,
                               struct step_receive *ret)
{
    uint32_t count = 0;

    for (uint32_t m = 0; m < space->move_count; m++) {
        const struct plan_move *move = &space->moves[m];
        if (move->node == job->host->node && (move->holder < job->local_ranks[0]) == before) {
            ret[count++] = (struct step_receive){.holder = move->holder};
        }
    }
    return count;
}

static void shape_space(const struct job *job, const struct plan_space *space, uint32_t s,
                        struct shape_arena *arena, struct step_shape *ret)
{
    struct step_send *sends = shape_take(arena, space->move_count, sizeof(*sends));
    struct step_receive *receives = shape_take(arena, space->move_count, sizeof(*receives));
    struct step_return *returns = shape_take(arena, (size_t)job->world_size, sizeof(*returns));
    uint32_t send_count = 0, receive_count = 0, return_count = 0;

    for (uint32_t m = 0; m < space->move_count; m++) {
        const struct plan_move *move = &space->moves[m];
        if (job->rank_nodes[move->holder] == job->host->node) {
            sends[send_count++] = (struct step_send){.holder = move->holder, .node = move->node};
            ret->spaces[s].return_receive_rows += move->rows;
        }
    }
    receive_count += shape_receives(job, space, /* before= */ false, receives);
    receive_count += shape_receives(job, space, /* before= */ true, receives + receive_count);
    ret->spaces[s].receive_rows = space->inbox_rows[job->host->node];
    for (uint32_t i = 0; i < space->sum_count;) {
        uint32_t end = i + 1;
        while (end < space->sum_count && space->sums[end].holder == space->sums[i].holder &&
               space->sums[end].node == space->sums[i].node) {
            end++;
        }
        if (space->sums[i].node == job->host->node) {
            shape_return(job, space, i, end - i, arena, &returns[return_count++]);
        }
        i = end;
    }
    return_count += shape_idle_returns(job, returns, return_count);
    ret->spaces[s].reads = shape_reads(job, space, arena);
    ret->spaces[s].sends = sends;
    ret->spaces[s].receives = receives;
    ret->spaces[s].returns = returns;
    ret->spaces[s].send_count = send_count;
    ret->spaces[s].receive_count = receive_count;
    ret->spaces[s].return_count = return_count;
}

/* Bytes that job_shape_make() takes at most. */
static size_t shape_bytes(const struct job *job, const struct plan *plan)
{
    size_t bytes = 2 * (SEQSYNC_LOCAL_RANKS_MAX * sizeof(int64_t) + 8);
    bytes += SEQSYNC_SPACES_N * SEQSYNC_LOCAL_RANKS_MAX * sizeof(struct step_reads);

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &plan->spaces[s];
        const size_t holders = job->world_size;
        bytes += space->move_count * (sizeof(struct step_send) + sizeof(struct step_receive)) + 16;
        bytes += holders * (sizeof(struct step_return) + 16);
        bytes += holders * (job->local_count + job->node_count) * sizeof(uint32_t);
    }
    return bytes;
}

int job_shape_make(const struct job *job, const struct plan *plan, void **ret_memory,
                   struct step_shape *ret)
{
    const size_t bytes = shape_bytes(job, plan);
    uint8_t *memory = calloc(1, bytes);

    if (memory == NULL) {
        return err_origin(-ENOMEM);
    }
    struct shape_arena arena = {memory, memory + bytes};
    int64_t *tokens = shape_take(&arena, job->local_count, sizeof(int64_t));
    int64_t *area = shape_take(&arena, job->local_count, sizeof(int64_t));
    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct plan_part *part =
            &plan->spaces[SEQSYNC_SPACE_TOKENS].parts[job->local_ranks[i]];
        tokens[i] = part->rows;
        area[i] = part->area;
    }
    *ret = (struct step_shape){.local_tokens = tokens,
                               .local_area = area,
                               .total_tokens = plan->spaces[SEQSYNC_SPACE_TOKENS].total};
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        shape_space(job, &plan->spaces[s], s, &arena, ret);
    }
    *ret_memory = memory;
    return 0;
}
