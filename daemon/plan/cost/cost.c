#include "daemon/plan/cost/cost.h"

#include <math.h>
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/cost/temporal.h"
#include "daemon/plan/model/profile.h"

/* Forward, and a backward pass that computes two and a half times as much: 3.5 times the 4 x 8 x 64
 * operations of a pair. */
const struct plan_model cost_model_default = {.layers = 1,
                                              .heads = 8,
                                              .heads_kv = 8,
                                              .head_dim = 64,
                                              .element_bytes = 4,
                                              .pair_seconds = 3.5 * 4 * 8 * 64 / 50e9};

static double max_double(double a, double b)
{
    return a > b ? a : b;
}

double cost_slowness(const struct plan_input *input, uint32_t rank)
{
    uint32_t fastest = 1;

    for (uint32_t r = 0; input->rank_speeds && r < input->rank_count; r++) {
        fastest = input->rank_speeds[r] > fastest ? input->rank_speeds[r] : fastest;
    }
    return input->rank_speeds ? (double)fastest / input->rank_speeds[rank] : 1;
}

/* Layers of @space for each layer of self-attention. */
static double share_of(const struct weights *weights, uint32_t space)
{
    return (double)weights->spaces[space] / (double)weights->layers;
}

double cost_of_rank(const struct plan *plan, const struct plan_input *input, uint32_t rank)
{
    const struct weights weights = weights_of(input);
    double cost =
        (double)plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].rows * (double)input->token_work;

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        cost += share_of(&weights, s) * (double)plan->spaces[s].parts[rank].area;
    }
    return cost;
}

double cost_latency(const struct plan_model *model, uint32_t node_count, uint32_t to, uint32_t from)
{
    return model->latencies ? model->latencies[to * node_count + from] : model->latency;
}

double cost_link(const struct plan_model *model, uint32_t node_count, uint32_t to, uint32_t from,
                 double bytes)
{
    const uint32_t link = to * node_count + from;
    const double bandwidth = model->bandwidths ? model->bandwidths[link] : model->bandwidth;

    if (!(bytes > 0)) {
        return 0;
    }
    return cost_latency(model, node_count, to, from) + (bandwidth > 0 ? bytes / bandwidth : 0);
}

/* Bytes of @count lent queries in one layer, forward: there, and back with the log-sum-exp. */
static void loan_bytes(const struct plan_model *model, int64_t count, int64_t *ret_there,
                       int64_t *ret_back)
{
    const int64_t row = (int64_t)model->heads * model->head_dim * model->element_bytes;

    *ret_there = count * row;
    *ret_back = count * (row + model->heads * (int64_t)sizeof(float));
}

void cost_loans(const struct plan *plan, const struct plan_model *model, double share,
                double *receive, double *send)
{
    const struct seqsync_loan *loans = plan->loans;

    for (uint32_t i = 0; i < plan->loan_count;) {
        const uint32_t first = i;
        const uint32_t from = plan->rank_nodes[loans[i].from], to = plan->rank_nodes[loans[i].to];
        int64_t count = 0, there, back;
        /* What one rank has for another travels at once. */
        for (; i < plan->loan_count && loans[i].from == loans[first].from &&
               loans[i].to == loans[first].to;
             i++) {
            count += loans[i].count;
        }
        loan_bytes(model, count, &there, &back);
        /* The mean of both passes. Backward, Q, dO, the log-sum-exp and delta go, and dQ returns.
         */
        const double mean_there = (double)(there + 2 * back) / 2;
        const double mean_back = (double)(back + there) / 2;
        const double away = share * cost_link(model, plan->node_count, to, from, mean_there);
        const double home = share * cost_link(model, plan->node_count, from, to, mean_back);
        receive[to] += away;
        send[from] += away;
        receive[from] += home;
        send[to] += home;
    }
}

/* Seconds that a node's links are busy, [node_count] of receiving and as many of sending. */
static void time_links(const struct plan *plan, const struct plan_model *model,
                       const struct weights *weights, double row_bytes, double *receive,
                       double *send)
{
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &plan->spaces[s];
        for (uint32_t m = 0; m < space->move_count; m++) {
            const struct plan_move *move = &space->moves[m];
            const uint32_t from = plan->rank_nodes[move->holder];
            const double seconds =
                share_of(weights, s) * cost_link(model, plan->node_count, move->node, from,
                                                 (double)move->rows * row_bytes);
            receive[move->node] += seconds;
            send[from] += seconds;
        }
    }
    cost_loans(plan, model, share_of(weights, SEQSYNC_SPACE_TOKENS), receive, send);
}

/* Rows of each rank, by space, in one layer. */
static void count_rows(const struct plan *plan, const struct plan_model *model,
                       const struct weights *weights, int64_t row_bytes, struct cost_rank *ranks)
{
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &plan->spaces[s];
        const int64_t weight = weights->spaces[s];
        for (uint32_t r = 0; r < plan->rank_count; r++) {
            const struct plan_part *part = &space->parts[r];
            ranks[r].area += part->area;
            ranks[r].rows_in += weight * part->return_rows;
            for (uint32_t i = 0; i < part->source_count; i++) {
                ranks[r].bytes_in +=
                    part->sources[i].local ? 0 : weight * part->sources[i].return_rows * row_bytes;
            }
        }
        for (uint32_t m = 0; m < space->move_count; m++) {
            ranks[space->moves[m].holder].bytes_out += weight * space->moves[m].rows * row_bytes;
        }
    }
    for (uint32_t i = 0; i < plan->loan_count; i++) {
        const int64_t weight = weights->spaces[SEQSYNC_SPACE_TOKENS];
        int64_t there, back;
        loan_bytes(model, plan->loans[i].count, &there, &back);
        ranks[plan->loans[i].from].bytes_out += weight * there;
        ranks[plan->loans[i].from].bytes_in += weight * back;
        ranks[plan->loans[i].to].bytes_in += weight * there;
        ranks[plan->loans[i].to].bytes_out += weight * back;
    }
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        ranks[r].rows_in /= weights->layers;
        ranks[r].bytes_in /= weights->layers;
        ranks[r].bytes_out /= weights->layers;
    }
}

/* Gradients of keys that other nodes return, which are there until the end. */
static void hold_returned(const struct plan *plan, const struct plan_model *model,
                          const struct weights *weights, double layers, struct cost_rank *ranks)
{
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &plan->spaces[s];
        for (uint32_t m = 0; m < space->move_count; m++) {
            ranks[space->moves[m].holder].memory_bytes +=
                (int64_t)(cost_held_layers(model, layers * share_of(weights, s)) *
                          cost_gradient_bytes(model) * (double)space->moves[m].rows);
        }
    }
}

/* But for the above. @node_ranks: on the node of @rank. */
static int64_t memory_of(const struct plan *plan, uint32_t rank, uint32_t node_ranks, double layers,
                         const struct weights *weights, const struct plan_model *model)
{
    double bytes = 0, most = 0;

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &plan->spaces[s];
        const struct plan_part *part = &space->parts[rank];
        const double inbox_rows = (double)space->inbox_rows[plan->rank_nodes[rank]];
        bytes += cost_held_layers(model, layers * share_of(weights, s)) *
                 ((double)part->rows * cost_kv_bytes(model) +
                  cost_inbox_bytes(model, node_ranks) * inbox_rows / node_ranks);
        most = max_double(most, (double)(part->rows + part->return_rows));
    }
    return (int64_t)(bytes +
                     cost_returning_layers(model, layers) * most * cost_gradient_bytes(model));
}

void cost_sum_up(const struct plan *plan, const struct plan_input *input,
                 const struct cost_rank *ranks, struct cost *ret)
{
    const struct weights weights = weights_of(input);
    const int64_t total = plan->spaces[SEQSYNC_SPACE_TOKENS].total;
    const double context = plan->context_role == SEQSYNC_REPLICATED
                               ? 0
                               : share_of(&weights, SEQSYNC_SPACE_CONTEXT) *
                                     (double)plan->spaces[SEQSYNC_SPACE_CONTEXT].total;
    const double ring = (double)(plan->rank_count - 1) * ((double)total + context);
    double speed = 0, busy = 0, longest = 0, rows = 0;

    memset(ret, 0, sizeof(*ret));
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const double slow = cost_slowness(input, r);
        speed += 1 / slow;
        busy += ranks[r].compute_seconds / slow;
        longest = max_double(longest, ranks[r].compute_seconds);
        rows += (double)ranks[r].rows_in;
        ret->token_imbalance = max_double(
            ret->token_imbalance, (double)ranks[r].tokens * plan->rank_count / (double)total);
        ret->step_seconds = max_double(ret->step_seconds, ranks[r].seconds);
    }
    ret->lower_bound_seconds = busy / speed;
    ret->imbalance = busy > 0 ? longest / ret->lower_bound_seconds : 1;
    ret->remote_kv_ratio = ring > 0 ? rows / ring : 0;
}

/* With waits_in_layers: the share of a rank's pairs that have its own keys, since drafts have no
 * tiles to tell it; the share of traffic that is never hidden; and the share of its time that a
 * rank loses because it meets another node in every layer. */
#define OWN_KEYS 0.5
#define NEVER_HIDDEN 0.25
#define LOCKSTEP 0.03

static double overlapped(const struct cost_rank *rank, const struct plan_model *model,
                         double slowness)
{
    const double compute = rank->compute_seconds, traffic = rank->traffic_seconds;
    const double own = OWN_KEYS * (double)rank->area * model->layers * model->pair_seconds;

    if (!model->waits_in_layers || !(traffic > 0)) {
        return max_double(compute, traffic);
    }
    return (1 + LOCKSTEP) * compute + max_double(traffic - own * slowness, NEVER_HIDDEN * traffic);
}

int cost_plan(const struct plan *plan, const struct plan_input *input, struct cost_rank *ret_ranks,
              struct cost *ret)
{
    const struct plan_model *model = input->model ? input->model : &cost_model_default;
    const int64_t row_bytes = 2 * (int64_t)model->heads_kv * model->head_dim * model->element_bytes;
    const struct weights weights = weights_of(input);
    const uint32_t temporal = temporal_layers(input);
    const double layers = model->layers - temporal; /* that the plan is for */
    double *receive = vec_new(plan->node_count, sizeof(*receive));
    double *send = vec_new(plan->node_count, sizeof(*send));
    uint32_t *node_ranks = vec_new(plan->node_count, sizeof(*node_ranks));
    int r = receive && send && node_ranks ? 0 : err_origin(-ENOMEM);

    if (r == 0) {
        time_links(plan, model, &weights, (double)row_bytes, receive, send);
        memset(ret_ranks, 0, plan->rank_count * sizeof(*ret_ranks));
        count_rows(plan, model, &weights, row_bytes, ret_ranks);
        hold_returned(plan, model, &weights, layers, ret_ranks);
        memset(node_ranks, 0, plan->node_count * sizeof(*node_ranks));
        for (uint32_t i = 0; i < plan->rank_count; i++) {
            node_ranks[plan->rank_nodes[i]]++;
        }
        for (uint32_t i = 0; i < plan->rank_count; i++) {
            struct cost_rank *rank = &ret_ranks[i];
            const uint32_t node = plan->rank_nodes[i];
            rank->tokens = plan->spaces[SEQSYNC_SPACE_TOKENS].parts[i].rows;
            rank->memory_bytes += memory_of(plan, i, node_ranks[node], layers, &weights, model);
            const double work = cost_of_rank(plan, input, i) * layers +
                                (temporal > 0 ? temporal * temporal_work(plan, input, i) : 0);
            rank->compute_seconds = work * model->pair_seconds * cost_slowness(input, i);
            /* What comes in forward goes out backward, and the other way around. */
            rank->traffic_seconds =
                cost_passes(model) * layers * max_double(receive[node], send[node]);
            rank->seconds = overlapped(rank, model, cost_slowness(input, i)) +
                            (temporal > 0 ? temporal_seconds(plan, input, node) : 0);
        }
        cost_sum_up(plan, input, ret_ranks, ret);
    }
    free(receive);
    free(send);
    free(node_ranks);
    return r;
}

/* Rows of SEQSYNC_SPACE_TOKENS, by node. */
struct node_rows {
    double ranks;
    double held;
    double come; /* dK/dV of one layer, of other nodes' queries */
    double most; /* that are read of one rank of another node */
};

static void count_node_rows(const struct plan *plan, struct node_rows *nodes)
{
    const struct plan_space *space = &plan->spaces[SEQSYNC_SPACE_TOKENS];

    for (uint32_t r = 0; r < plan->rank_count; r++) {
        nodes[plan->rank_nodes[r]].ranks++;
        nodes[plan->rank_nodes[r]].held += (double)space->parts[r].rows;
    }
    for (uint32_t m = 0; m < space->move_count; m++) {
        const struct plan_move *move = &space->moves[m];
        nodes[plan->rank_nodes[move->holder]].come += (double)move->rows;
        nodes[move->node].most = max_double(nodes[move->node].most, (double)move->rows);
    }
}

int cost_apart(const struct plan *plan, const struct plan_input *input, struct cost_rank *ranks,
               struct cost *ret)
{
    const struct plan_model *model = input->model ? input->model : &cost_model_default;
    const double gradient_bytes = cost_gradient_bytes(model);
    const struct weights weights = weights_of(input);
    const double layers = model->layers - temporal_layers(input);
    struct node_rows *nodes = vec_new(plan->node_count, sizeof(*nodes));

    if (!nodes) {
        return err_origin(-ENOMEM);
    }
    count_node_rows(plan, nodes);
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const struct node_rows *node = &nodes[plan->rank_nodes[r]];
        double bytes = (node->most + (node->most + node->come) / node->ranks) * gradient_bytes;
        double most = 0;
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            const struct plan_space *space = &plan->spaces[s];
            const double own = (double)space->parts[r].rows;
            const double near = s == SEQSYNC_SPACE_TOKENS ? node->held - own : INFINITY;
            const double back = (double)space->parts[r].return_rows;
            const double read = s == SEQSYNC_SPACE_TOKENS
                                    ? 0
                                    : (double)space->inbox_rows[plan->rank_nodes[r]] / node->ranks;
            bytes += cost_held_layers(model, layers * share_of(&weights, s)) * (own + read) *
                     cost_kv_bytes(model);
            most = max_double(most, own + (near < back ? near : back));
        }
        bytes += cost_returning_layers(model, layers) * most * gradient_bytes;
        if (bytes < (double)ranks[r].memory_bytes) {
            ranks[r].memory_bytes = (int64_t)bytes;
        }
        /* Transient K/V come again for the backward pass in any case. */
        const double again = model->transient ? 0 : (COST_APART - 1) * 2 / cost_passes(model);
        ranks[r].traffic_seconds *= 1 + share_of(&weights, SEQSYNC_SPACE_TOKENS) * again;
        ranks[r].seconds = max_double(ranks[r].seconds, ranks[r].traffic_seconds);
    }
    cost_sum_up(plan, input, ranks, ret);
    free(nodes);
    return 0;
}
