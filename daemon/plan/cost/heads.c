#include "daemon/plan/cost/heads.h"

#include "daemon/plan/cost/temporal.h"
#include "daemon/plan/model/geometry.h"
#include "daemon/plan/model/profile.h"

static double max_double(double a, double b)
{
    return a > b ? a : b;
}

/* The first queries of a sequence that see @pairs or more together, which all of them do. */
static int64_t queries_with(const struct sight *sight, int64_t pairs)
{
    int64_t low = 0, high = sight->tokens;

    while (low < high) {
        const int64_t middle = low + (high - low) / 2;
        if (geometry_pairs(sight, 0, middle) < pairs) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

/* @offset: of the sequence; @query: a position in it, or its end. Where a query does not see
 * itself, more keys are given than are seen. */
static struct seqsync_cut cut_at(const struct sight *sight, int64_t offset, int64_t query)
{
    struct seqsync_cut cut = {
        .query = offset + query, .key_first = offset + query, .key_end = offset + query};

    if (query < sight->tokens) {
        const int64_t first = offset + geometry_keys(sight, query, sight->tokens).first;
        cut.key_first = first < cut.query ? first : cut.query;
    }
    if (query > 0) {
        const int64_t end = offset + geometry_keys(sight, 0, query).end;
        cut.key_end = end > cut.query ? end : cut.query;
    }
    return cut;
}

void heads_cut(const struct plan *plan, struct seqsync_cut *ret)
{
    const struct seqsync_batch batch = plan_batch(plan);
    const int64_t ranks = plan->rank_count, *offsets = plan->offsets[SEQSYNC_SPACE_TOKENS];
    int64_t pairs = 0, before = 0;
    uint32_t cut = 0;

    for (uint32_t s = 0; s < batch.sequence_count; s++) {
        const struct sight sight = geometry_sight(&batch, SEQSYNC_SPACE_TOKENS, s);
        pairs += geometry_pairs(&sight, 0, sight.tokens);
    }
    for (uint32_t s = 0; s < batch.sequence_count; s++) {
        const struct sight sight = geometry_sight(&batch, SEQSYNC_SPACE_TOKENS, s);
        const int64_t own = geometry_pairs(&sight, 0, sight.tokens);
        for (; cut < ranks; cut++) {
            const int64_t wanted = pairs / ranks * cut + pairs % ranks * cut / ranks - before;
            if (wanted > own) {
                break;
            }
            ret[cut] = cut_at(&sight, offsets[s], queries_with(&sight, wanted));
        }
        before += own;
    }
    /* Behind all queries, also those that see nothing. */
    const int64_t end = offsets[batch.sequence_count];
    ret[ranks] = (struct seqsync_cut){.query = end, .key_first = end, .key_end = end};
}

bool heads_can(const struct plan *plan)
{
    for (uint32_t s = 0; s < plan->sequence_count; s++) {
        const uint32_t mask = plan->sequences[s].mask;
        if (mask != SEQSYNC_MASK_FULL && mask != SEQSYNC_MASK_CAUSAL &&
            mask != SEQSYNC_MASK_WINDOW && mask != SEQSYNC_MASK_BLOCKS) {
            return false;
        }
    }
    return true;
}

bool heads_have_layers(const struct plan_input *input)
{
    return weights_of(input).spaces[SEQSYNC_SPACE_TOKENS] > 0;
}

/* ---- prices ---- */

/* What a rank could compute while it packs, hands over and unpacks a byte: two ranks on one node
 * and two cores moved 0.4 GB/s in the median, 0.24 to 0.60, and computed 50 GFLOP/s. Faster
 * processors are taken to have memory that is as much faster. */
#define COPY_OPERATIONS 125
/* An all-to-all between nodes begins when all are known to be ready: there and back. */
#define AGREEMENT_LATENCIES 2

/* What a node has of tokens and of heads. */
struct node_share {
    double tokens;
    double heads;   /* query heads */
    double kv;      /* K/V heads that its ranks read */
    int64_t kv_end; /* behind the last of them */
};

struct shares {
    const struct plan *plan;
    const struct plan_model *model;
    struct node_share nodes[SEQSYNC_NODES_MAX];
    double rank_kv; /* K/V heads that a rank reads, the mean */
};

static void shares_init(struct shares *shares, const struct plan *plan,
                        const struct plan_model *model)
{
    const int64_t ranks = plan->rank_count, heads = model->heads;

    *shares = (struct shares){.plan = plan, .model = model};
    for (int64_t rank = 0; rank < ranks; rank++) {
        struct node_share *node = &shares->nodes[plan->rank_nodes[rank]];
        const int64_t first = rank * heads / ranks * model->heads_kv / heads;
        const int64_t end = ((rank + 1) * heads - 1) / ranks * model->heads_kv / heads + 1;
        node->tokens += (double)plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].rows;
        node->heads += (double)heads / (double)ranks;
        node->kv += (double)(end - (first > node->kv_end ? first : node->kv_end));
        node->kv_end = end;
        shares->rank_kv += (double)(end - first) / (double)ranks;
    }
}

/* What changes places in one all-to-all, in elements of a token: from tokens to heads, and back. */
struct stage {
    double query_in; /* of a query head */
    double key_in;   /* of a K/V head */
    double query_out;
    double key_out;
};

static double stage_bytes(const struct shares *shares, const struct stage *stage, uint32_t to,
                          uint32_t from)
{
    const struct node_share *a = &shares->nodes[to], *b = &shares->nodes[from];

    return shares->model->element_bytes *
           (b->tokens * (stage->query_in * a->heads + stage->key_in * a->kv) +
            a->tokens * (stage->query_out * b->heads + stage->key_out * b->kv));
}

/* Bytes between all nodes. */
static double stage_traffic(const struct shares *shares, const struct stage *stage)
{
    double bytes = 0;

    for (uint32_t to = 0; to < shares->plan->node_count; to++) {
        for (uint32_t from = 0; from < shares->plan->node_count; from++) {
            bytes += to == from ? 0 : stage_bytes(shares, stage, to, from);
        }
    }
    return bytes;
}

/* Seconds until the busiest node is done. */
static double stage_seconds(const struct shares *shares, const struct stage *stage)
{
    const uint32_t nodes = shares->plan->node_count;
    double longest = 0, latency = 0;

    for (uint32_t node = 0; node < nodes; node++) {
        double receive = 0, send = 0;
        for (uint32_t other = 0; other < nodes; other++) {
            if (other == node) {
                continue;
            }
            receive += cost_link(shares->model, nodes, node, other,
                                 stage_bytes(shares, stage, node, other));
            send += cost_link(shares->model, nodes, other, node,
                              stage_bytes(shares, stage, other, node));
            latency = max_double(latency, cost_latency(shares->model, nodes, node, other));
        }
        longest = max_double(longest, max_double(receive, send));
    }
    return longest > 0 ? longest + AGREEMENT_LATENCIES * latency : 0;
}

/* Seconds that a layer's keys and their gradients, and queries that go to keys, keep each node's
 * links busy, [node_count]. */
static void keys_traffic(const struct plan *plan, const struct plan_model *model, double *ret)
{
    const struct plan_space *space = &plan->spaces[SEQSYNC_SPACE_TOKENS];
    const double row_bytes = 2. * model->heads_kv * model->head_dim * model->element_bytes;
    double receive[SEQSYNC_NODES_MAX] = {0}, send[SEQSYNC_NODES_MAX] = {0};

    for (uint32_t m = 0; m < space->move_count; m++) {
        const struct plan_move *move = &space->moves[m];
        const uint32_t from = plan->rank_nodes[move->holder];
        const double seconds =
            cost_link(model, plan->node_count, move->node, from, (double)move->rows * row_bytes);
        receive[move->node] += seconds;
        send[from] += seconds;
    }
    cost_loans(plan, model, /* share= */ 1, receive, send);
    for (uint32_t node = 0; node < plan->node_count; node++) {
        ret[node] = cost_passes(model) * max_double(receive[node], send[node]);
    }
}

/* What a rank computes besides, as pairs of one of these layers: its tokens' other work, and that
 * of all other layers, which even out what these leave uneven. */
static double work_beside(const struct plan *plan, const struct plan_input *input,
                          const struct weights *weights, uint32_t temporal, uint32_t rank)
{
    const double share = (double)weights->spaces[SEQSYNC_SPACE_TOKENS] / (double)weights->layers;
    const double own = (double)plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].area;
    const double others = temporal > 0 ? temporal * temporal_work(plan, input, rank) /
                                             (input->model->layers - temporal)
                                       : 0;

    return (cost_of_rank(plan, input, rank) + others) / share - own;
}

/* Both ways compute the same pairs; by heads all ranks have as many. */
static void price_work(const struct plan *plan, const struct plan_input *input,
                       const struct plan_model *model, struct heads_price *price)
{
    const struct plan_space *space = &plan->spaces[SEQSYNC_SPACE_TOKENS];
    const struct weights weights = weights_of(input);
    const uint32_t temporal = temporal_layers(input);
    double traffic[SEQSYNC_NODES_MAX], pairs = 0, all = 0, speed = 0, longest = 0;

    keys_traffic(plan, model, traffic);
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        pairs += (double)space->parts[r].area;
        speed += 1 / cost_slowness(input, r);
    }
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const double pair_seconds = model->pair_seconds * cost_slowness(input, r);
        const double beside = work_beside(plan, input, &weights, temporal, r);
        const double work = pair_seconds * ((double)space->parts[r].area + beside);
        const double wait = traffic[plan->rank_nodes[r]];
        price->keys_seconds = max_double(price->keys_seconds, max_double(work, wait));
        price->apart_seconds =
            max_double(price->apart_seconds, max_double(work, COST_APART * wait));
        longest = max_double(longest, pair_seconds * (pairs / plan->rank_count + beside));
        all += (double)space->parts[r].area + beside;
    }
    price->even_seconds = model->pair_seconds * all / speed;
    price->heads_seconds = longest;
    price->imbalance = longest / price->even_seconds;
}

/* Seconds for a byte. */
static double copy_seconds(const struct plan_model *model)
{
    const double pair_operations = 3.5 * 4 * model->heads * model->head_dim;

    return COPY_OPERATIONS * model->pair_seconds / pair_operations;
}

/* What nodes take from others and send in the forward pass, [node_count] each. Gives the most that
 * one takes. */
static double forward_bytes(const struct shares *shares, double *ret_in, double *ret_out)
{
    const double dim = shares->model->head_dim;
    const struct stage forward = {.query_in = dim, .key_in = 2 * dim, .query_out = dim + 1};
    double busiest = 0;

    for (uint32_t to = 0; to < shares->plan->node_count; to++) {
        for (uint32_t from = 0; from < shares->plan->node_count; from++) {
            const double bytes = to == from ? 0 : stage_bytes(shares, &forward, to, from);
            ret_in[to] += bytes;
            ret_out[from] += bytes;
        }
        busiest = max_double(busiest, ret_in[to]);
    }
    return busiest;
}

struct heads_price heads_price(const struct plan *plan, const struct plan_input *input,
                               const struct plan_model *model)
{
    const double ranks = plan->rank_count, dim = model->head_dim;
    /* Forward: Q, K and V; O with the log-sum-exp. Backward: Q, K and V; dO with the log-sum-exp
     * and delta; dQ, dK and dV. */
    const struct stage stages[] = {{.query_in = dim, .key_in = 2 * dim},
                                   {.query_out = dim + 1},
                                   {.query_in = dim, .key_in = 2 * dim},
                                   {.query_in = dim + 2},
                                   {.query_out = dim, .key_out = 2 * dim}};
    double in[SEQSYNC_NODES_MAX] = {0}, out[SEQSYNC_NODES_MAX] = {0};
    struct heads_price price = {.keys_seconds = 0};
    struct shares shares;

    shares_init(&shares, plan, model);
    price_work(plan, input, model, &price);
    const double head_bytes = dim * model->element_bytes *
                              (double)plan->spaces[SEQSYNC_SPACE_TOKENS].total * (ranks - 1) /
                              ranks;
    price.bytes_per_rank = 2 * head_bytes * (model->heads / ranks + shares.rank_kv);
    price.bytes_per_node = forward_bytes(&shares, in, out);
    for (uint32_t i = 0; i < sizeof(stages) / sizeof(stages[0]); i++) {
        price.wait_seconds += stage_seconds(&shares, &stages[i]);
        price.traffic_bytes += stage_traffic(&shares, &stages[i]);
    }
    /* Of a token: Q twice, O, dO and dQ; K and V twice, dK and dV. */
    price.wait_seconds +=
        head_bytes * (5 * model->heads / ranks + 6 * shares.rank_kv) * copy_seconds(model);
    price.heads_seconds += price.wait_seconds;
    return price;
}

/* ---- a plan whose layers go by heads ---- */

/* Of what cost_plan() counts: keys of other nodes, and gradients for other ranks. */
static int64_t memory_of_keys(const struct plan *plan, uint32_t rank, double layers,
                              const struct plan_model *model)
{
    const struct plan_space *space = &plan->spaces[SEQSYNC_SPACE_TOKENS];
    const uint32_t node = plan->rank_nodes[rank];
    uint32_t ranks = 0;

    for (uint32_t r = 0; r < plan->rank_count; r++) {
        ranks += plan->rank_nodes[r] == node;
    }
    return (int64_t)(cost_held_layers(model, layers) * cost_inbox_bytes(model, ranks) *
                         (double)space->inbox_rows[node] / ranks +
                     cost_returning_layers(model, layers) * cost_gradient_bytes(model) *
                         (double)space->parts[rank].return_rows);
}

/* Takes what is there because of keys that travel out of @ranks. @layers: that go by heads, of
 * which a layer of the plan is @share. */
static void take_keys(const struct plan *plan, const struct plan_model *model, double layers,
                      double share, struct cost_rank *ranks)
{
    const struct plan_space *space = &plan->spaces[SEQSYNC_SPACE_TOKENS];
    const double row_bytes = 2. * model->heads_kv * model->head_dim * model->element_bytes;
    double busy[SEQSYNC_NODES_MAX];

    keys_traffic(plan, model, busy);
    for (uint32_t m = 0; m < space->move_count; m++) {
        const struct plan_move *move = &space->moves[m];
        ranks[move->holder].bytes_out -= (int64_t)(share * (double)move->rows * row_bytes);
        ranks[move->holder].memory_bytes -=
            (int64_t)(cost_held_layers(model, layers) * (double)move->rows *
                      cost_gradient_bytes(model));
    }
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const struct plan_part *part = &space->parts[r];
        for (uint32_t i = 0; i < part->source_count; i++) {
            const double rows = part->sources[i].local ? 0 : (double)part->sources[i].return_rows;
            ranks[r].bytes_in -= (int64_t)(share * rows * row_bytes);
        }
        ranks[r].rows_in -= (int64_t)(share * (double)part->return_rows);
        ranks[r].memory_bytes -= memory_of_keys(plan, r, layers, model);
        ranks[r].traffic_seconds =
            max_double(0, ranks[r].traffic_seconds - layers * busy[plan->rank_nodes[r]]);
    }
}

/* Of @total, what is behind the first @count of all ranks' equal shares. */
static int64_t share_end(const struct plan *plan, int64_t total, int64_t count)
{
    const int64_t ranks = plan->rank_count;

    return total / ranks * count + total % ranks * count / ranks;
}

int64_t heads_traffic(const struct plan *plan, const struct plan_input *input)
{
    const struct plan_model *model = input->model ? input->model : &cost_model_default;
    const struct weights weights = weights_of(input);
    const double share = (double)weights.spaces[SEQSYNC_SPACE_TOKENS] / (double)weights.layers;

    return (int64_t)(share * (model->layers - temporal_layers(input)) *
                     heads_price(plan, input, model).traffic_bytes);
}

void heads_cost(const struct plan *plan, const struct plan_input *input, struct cost_rank *ranks,
                struct cost *ret)
{
    const struct plan_model *model = input->model ? input->model : &cost_model_default;
    const struct plan_space *space = &plan->spaces[SEQSYNC_SPACE_TOKENS];
    const struct weights weights = weights_of(input);
    const double share = (double)weights.spaces[SEQSYNC_SPACE_TOKENS] / (double)weights.layers;
    const double layers = share * (model->layers - temporal_layers(input));
    const struct heads_price price = heads_price(plan, input, model);
    double in[SEQSYNC_NODES_MAX] = {0}, out[SEQSYNC_NODES_MAX] = {0};
    double node_ranks[SEQSYNC_NODES_MAX] = {0};
    struct heads_memory memory[SEQSYNC_RANKS_MAX];
    struct shares shares;
    int64_t pairs = 0;

    shares_init(&shares, plan, model);
    (void)forward_bytes(&shares, in, out);
    heads_memory(plan, model, memory);
    take_keys(plan, model, layers, share, ranks);
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        node_ranks[plan->rank_nodes[r]]++;
        pairs += space->parts[r].area;
    }
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const uint32_t node = plan->rank_nodes[r];
        const int64_t own = share_end(plan, pairs, r + 1) - share_end(plan, pairs, r);
        const int64_t more = own - space->parts[r].area;
        struct cost_rank *rank = &ranks[r];
        rank->area += more;
        rank->memory_bytes += (int64_t)(memory[r].working + memory[r].handed);
        rank->bytes_in += (int64_t)(share * in[node] / node_ranks[node]);
        rank->bytes_out += (int64_t)(share * out[node] / node_ranks[node]);
        rank->compute_seconds +=
            layers * (double)more * model->pair_seconds * cost_slowness(input, r);
        rank->seconds =
            max_double(rank->compute_seconds, rank->traffic_seconds) + layers * price.wait_seconds;
    }
    cost_sum_up(plan, input, ranks, ret);
}
