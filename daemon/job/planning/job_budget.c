/*
 * What each node has for the steps of a job, and what a plan takes there. Nodes tell each other
 * once, by their limits, so that all of them make the same plan of a batch, and the same one again.
 */
#include "daemon/job/collective/collect_wire.h"
#include "daemon/job/planning/planning.h"
#include "daemon/plan/cost/heads.h"
#include "daemon/plan/placement/deal.h"

#include <math.h>
#include <string.h>

/* Of a budget, for parts of plans, pages, and rows read from others that do not shrink alike. */
#define USABLE 0.95

/* Of a budget that has room for all rows at once. What is left is for the plan itself. */
#define ALL_AT_ONCE 0.98

/* Times what a rank would hold by its memory: then another plan takes clearly less. */
#define UNEVEN 1.25

/* One has its rows read while the next one's come. */
#define BERTHS_LEAST 2

/* What a rank gives and what it gets lie in buffers of 64 KiB or more. */
#define RANK_BUFFERS ((double)(2 * (64 << 10)))

uint64_t job_step_bytes(const struct job *job)
{
    const struct quota *quota = job->host->quota;
    const uint64_t limit =
        quota->limit_bytes < quota->user_limit_bytes ? quota->limit_bytes : quota->user_limit_bytes;

    return limit > job->charged_bytes ? limit - job->charged_bytes : 1;
}

void job_set_budgets(struct job *job, const void *step_bytes)
{
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        memcpy(&job->node_bytes[job->rank_nodes[rank]],
               (const uint8_t *)step_bytes + rank * sizeof(uint64_t), sizeof(uint64_t));
    }
}

void plan_order_budget(struct plan_order *order)
{
    const struct job *job = order->job;
    double kept[SEQSYNC_NODES_MAX] = {0};

    memcpy(order->kept, job->kept_buffers, job->world_size * sizeof(order->kept[0]));
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        kept[job->rank_nodes[rank]] += order->kept[rank].heads + order->kept[rank].queries;
    }
    for (uint32_t node = 0; node < job->node_count; node++) {
        const double bytes = (double)job->node_bytes[node];
        order->node_bytes[node] = bytes > 0 ? fmax(bytes - kept[node], 1) : 0;
    }
}

void job_keep_buffers(struct job *job, const struct plan_order *order)
{
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        struct rank_buffers *kept = &job->kept_buffers[rank];
        kept->heads = fmax(kept->heads, order->buffers[rank].heads);
        kept->queries = fmax(kept->queries, order->buffers[rank].queries);
    }
}

/* What collectives take on a node to which @bytes come from others, and from which as many go, in
 * pieces: see collect_window.c. What one sends may still be leaving when the next one begins. */
static double ways_bytes(const struct job *job, double bytes)
{
    const double streams = job->member_count > 1 ? job->member_count - 1 : 1;
    const double piece = fmin(bytes / streams, COLLECT_PIECE_BYTES);
    const double pieces = piece > 0 ? ceil(bytes / streams / piece) : 0;
    const double windows = piece * streams * fmin(pieces, COLLECT_WINDOW_MAX);

    return 2 * (fmin(windows, COLLECT_WINDOWS_BYTES) +
                piece * fmin(streams * pieces, COLLECT_PACKERS_MAX));
}

/* Buffers of what ranks give and get of layers by heads, which all such layers share, and in
 * @ways[node_count] what is on its way between nodes. Those of one shape follow each other. */
static void count_heads(struct plan_order *order, double *ways)
{
    const struct job *job = order->job;
    struct heads_memory memory[SEQSYNC_RANKS_MAX];

    for (uint32_t e = 0; e < order->schema.exchange_count; e++) {
        double sent[SEQSYNC_NODES_MAX] = {0};
        if (!order->by_heads[e] ||
            (e > 0 && order->by_heads[e - 1] && job_layers_are_alike(job, e, e - 1))) {
            continue;
        }
        const struct plan_model model = plan_order_layer(order, e);
        heads_memory(order->plan, &model, memory);
        for (uint32_t rank = 0; rank < job->world_size; rank++) {
            double *bytes = &order->buffers[rank].heads;
            *bytes = fmax(*bytes, memory[rank].handed + RANK_BUFFERS);
            sent[job->rank_nodes[rank]] += memory[rank].sent;
        }
        for (uint32_t node = 0; node < job->node_count; node++) {
            const double come = sent[node] * (1 - 1. / job->member_count);
            ways[node] = fmax(ways[node], ways_bytes(job, come));
        }
    }
}

/* Elements of the widest row that travels with a query: see plan_queries(). */
static double query_elements(const struct plan_order *order)
{
    double elements = 0;

    for (uint32_t e = 0; e < order->schema.exchange_count; e++) {
        const struct seqsync_exchange_shape *shape = &order->job->exchanges[e];
        if (shape->space == SEQSYNC_SPACE_TOKENS && !order->by_heads[e]) {
            elements = fmax(elements, (shape->forward_only ? 1. : 2.) * shape->heads *
                                          (job_head_dim(order->job, e) + 1));
        }
    }
    return elements;
}

/* Queries that travel go through buffers as well, which all layers by keys share. */
static void count_travel(struct plan_order *order, double *ways)
{
    const struct job *job = order->job;
    const double row = sizeof(float) * query_elements(order);
    double lent[SEQSYNC_RANKS_MAX] = {0}, guests[SEQSYNC_RANKS_MAX] = {0};
    double sent[SEQSYNC_NODES_MAX] = {0};

    for (uint32_t i = 0; i < order->plan->loan_count; i++) {
        const struct seqsync_loan *loan = &order->plan->loans[i];
        lent[loan->from] += row * (double)loan->count;
        guests[loan->to] += row * (double)loan->count;
    }
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        const uint32_t node = job->rank_nodes[rank];
        const double most = fmax(lent[rank], guests[rank]);
        order->buffers[rank].queries = most > 0 ? 2 * most + RANK_BUFFERS : 0;
        sent[node] += (lent[rank] + guests[rank]) / 2; /* the ones come when the others go */
    }
    for (uint32_t node = 0; node < job->node_count; node++) {
        /* Mostly between two nodes, so that pieces are large. */
        const double piece = COLLECT_PIECE_BYTES;
        ways[node] +=
            ways_bytes(job, sent[node] > piece ? piece * ceil(sent[node] / piece) : sent[node]);
    }
}

/* A rank's buffer serves no other rank, and one for heads no queries. */
static void count_buffers(struct plan_order *order)
{
    const struct job *job = order->job;

    memset(order->buffers, 0, sizeof(order->buffers));
    memset(order->lacking_bytes, 0, sizeof(order->lacking_bytes));
    count_heads(order, order->lacking_bytes);
    count_travel(order, order->lacking_bytes);
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        const struct rank_buffers *needs = &order->buffers[rank], *kept = &order->kept[rank];
        order->lacking_bytes[job->rank_nodes[rank]] +=
            fmax(needs->heads - kept->heads, 0) + fmax(needs->queries - kept->queries, 0);
    }
}

/* What moves from and to each node under the order's plan. */
static void count_moves(struct plan_order *order)
{
    const struct job *job = order->job;

    count_buffers(order);
    memset(order->moves, 0, sizeof(order->moves));
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &order->plan->spaces[s];
        for (uint32_t m = 0; m < space->move_count; m++) {
            const struct plan_move *move = &space->moves[m];
            struct order_moves *to = &order->moves[move->node];
            order->moves[job->rank_nodes[move->holder]].returned[s] += move->rows;
            if (s == SEQSYNC_SPACE_TOKENS) {
                to->holders++;
                to->longest = move->rows > to->longest ? move->rows : to->longest;
            }
        }
    }
}

/* Partial sums of dK/dV that come to a node and go from it; of exchanges in berths, one after the
 * other comes to the same place. */
static double partial_bytes(const struct plan_order *order, uint32_t node)
{
    const struct job *job = order->job;
    double bytes = 0, shared = 0;

    for (uint32_t e = 0; e < order->schema.exchange_count; e++) {
        const uint32_t s = job->exchanges[e].space;
        const struct arena_row row = arena_row(&order->schema, e);
        const double row_bytes = (double)(row.dk + row.dv);
        if (job->exchanges[e].forward_only != 0 || order->by_heads[e] || job->formats[e].is_alias) {
            continue;
        }
        const double come = row_bytes * (double)order->moves[node].returned[s];
        if (order->in_berths[e]) {
            shared = come > shared ? come : shared;
        } else {
            bytes += come + row_bytes * (double)order->plan->spaces[s].inbox_rows[node];
        }
    }
    return bytes + shared;
}

struct arena_berths plan_order_berths(const struct plan_order *order, uint32_t node, uint32_t count)
{
    const struct order_moves *moves = &order->moves[node];
    const uint32_t most = moves->holders > 0 ? moves->holders : 1;

    return (struct arena_berths){.exchanges = order->in_berths,
                                 .count = count < most ? count : most,
                                 .rows = moves->longest};
}

/* What job_sizes_bytes() is on @node, with so many berths if some exchanges are in them; more
 * than any budget if that overflows. The plan itself is not counted: it differs from node to node.
 */
static double node_needs(const struct plan_order *order, uint32_t node, uint32_t berth_count)
{
    const struct job *job = order->job;
    const struct plan *plan = order->plan;
    int64_t local_rows[SEQSYNC_LOCAL_RANKS_MAX][SEQSYNC_SPACES_N];
    int64_t return_rows[SEQSYNC_LOCAL_RANKS_MAX][SEQSYNC_SPACES_N];
    int64_t inbox_rows[SEQSYNC_SPACES_N];
    struct arena_schema schema = order->schema;
    struct arena_inbox inbox;
    double bytes = partial_bytes(order, node) + order->lacking_bytes[node];

    schema.local_count = 0;
    schema.by_heads = order->by_heads;
    schema.berths = plan_order_berths(order, node, berth_count);
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        for (uint32_t s = 0; job->rank_nodes[rank] == node && s < SEQSYNC_SPACES_N; s++) {
            const struct plan_part *part = &plan->spaces[s].parts[rank];
            local_rows[schema.local_count][s] = part->rows;
            return_rows[schema.local_count][s] = part->return_rows;
        }
        schema.local_count += job->rank_nodes[rank] == node;
    }
    const int64_t(*const all_rows)[SEQSYNC_SPACES_N] =
        (const int64_t(*)[SEQSYNC_SPACES_N])local_rows;
    for (uint32_t i = 0; i < schema.local_count; i++) {
        struct arena_rows rows = {.near_rows = arena_near_rows(all_rows, schema.local_count, i)};
        struct arena_rank arena;
        memcpy(rows.rows, local_rows[i], sizeof(rows.rows));
        memcpy(rows.return_rows, return_rows[i], sizeof(rows.return_rows));
        if (!arena_rank_layout(&schema, &rows, NULL, &arena)) {
            return (double)UINT64_MAX;
        }
        bytes += (double)arena.bytes;
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        inbox_rows[s] = plan->spaces[s].inbox_rows[node];
    }
    return arena_inbox_layout(&schema, inbox_rows, all_rows, NULL, &inbox)
               ? bytes + (double)inbox.bytes
               : (double)UINT64_MAX;
}

/* Puts the first @count exchanges in berths that can be: who computes them must know of it, and
 * that is only sure of the library's own attention. How many there are. */
static uint32_t moor(struct plan_order *order, uint32_t count)
{
    const struct job *job = order->job;
    uint32_t found = 0;

    for (uint32_t e = 0; e < order->schema.exchange_count; e++) {
        const bool can = job->exchanges[e].space == SEQSYNC_SPACE_TOKENS &&
                         job->exchanges[e].heads > 0 && !order->by_heads[e];
        const struct arena_format *format = &job->formats[e];
        const bool follows = format->transient && format->pool < e; /* a pool goes one way */
        order->in_berths[e] = follows ? order->in_berths[format->pool] : can && found < count;
        found += can && !follows;
    }
    return found;
}

int plan_order_exceeds(struct plan_order *order)
{
    const struct job *job = order->job;
    const struct plan_space *space = &order->plan->spaces[SEQSYNC_SPACE_TOKENS];
    double factors[SEQSYNC_NODES_MAX];
    int64_t room = 0;
    bool exceeds = false;

    moor(order, 0);
    count_moves(order);
    for (uint32_t i = 0; i < job->member_count; i++) {
        const uint32_t node = job->members[i];
        const double budget = order->node_bytes[node];
        const double needs = node_needs(order, node, 0);
        exceeds |= budget > 0 && needs > budget;
        factors[node] = budget > 0 ? USABLE * budget / needs : 1;
    }
    for (uint32_t rank = 0; exceeds && rank < job->world_size; rank++) {
        const double tokens = factors[job->rank_nodes[rank]] * (double)space->parts[rank].rows;
        order->rank_tokens[rank] =
            tokens < SEQSYNC_TOKENS_MAX ? (int64_t)tokens : SEQSYNC_TOKENS_MAX;
        room += order->rank_tokens[rank];
    }
    return exceeds && room < space->total ? -1 : exceeds;
}

/* ---- berths ---- */

static bool fits(const struct plan_order *order, double part, uint32_t berths)
{
    const struct job *job = order->job;

    for (uint32_t i = 0; i < job->member_count; i++) {
        const uint32_t node = job->members[i];
        const double budget = order->node_bytes[node];
        const double needs = node_needs(order, node, berths);
        if (budget > 0 && needs > part * budget) {
            return false;
        }
    }
    return true;
}

/* Berths that this node has memory for. */
static uint32_t count_berths(const struct plan_order *order)
{
    const uint32_t node = order->job->host->node;
    const double budget = order->node_bytes[node];
    const double one = node_needs(order, node, 1), each = node_needs(order, node, 2) - one;
    const double left = USABLE * budget - one;
    const double more = each > 0 && budget > 0 ? left / each : SEQSYNC_RANKS_MAX;

    return more < 0 ? 1 : more < SEQSYNC_RANKS_MAX ? 1 + (uint32_t)more : SEQSYNC_RANKS_MAX;
}

bool plan_order_moor(struct plan_order *order)
{
    uint32_t least = 1, most = moor(order, 0);

    order->berth_count = 0;
    count_moves(order);
    if (fits(order, ALL_AT_ONCE, BERTHS_LEAST)) {
        return true;
    }
    if (order->job->member_count == 1 || most == 0) {
        return fits(order, /* part= */ 1, /* berths= */ 1);
    }
    while (least < most) {
        const uint32_t middle = least + (most - least) / 2;
        moor(order, middle);
        if (fits(order, USABLE, BERTHS_LEAST)) {
            most = middle;
        } else {
            least = middle + 1;
        }
    }
    moor(order, least);
    order->berth_count = count_berths(order);
    return fits(order, /* part= */ 1, /* berths= */ 1);
}

bool plan_order_share_memory(struct plan_order *order)
{
    const struct job *job = order->job;
    const struct plan_space *space = &order->plan->spaces[SEQSYNC_SPACE_TOKENS];
    uint32_t node_ranks[SEQSYNC_NODES_MAX] = {0};
    double weights[SEQSYNC_RANKS_MAX];
    bool is_uneven = false;

    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        node_ranks[job->rank_nodes[rank]]++;
    }
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        const uint32_t node = job->rank_nodes[rank];
        if (order->node_bytes[node] == 0) {
            return false;
        }
        weights[rank] = order->node_bytes[node] / node_ranks[node];
    }
    deal_tokens(space->total, weights, job->world_size, order->rank_tokens);
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        is_uneven |= (double)space->parts[rank].rows > UNEVEN * (double)order->rank_tokens[rank];
    }
    return is_uneven;
}
