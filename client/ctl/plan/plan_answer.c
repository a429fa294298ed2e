#include "client/ctl/common/holds.h"
#include "client/ctl/common/show.h"
#include "client/ctl/common/table.h"
#include "client/ctl/common/text.h"
#include "client/ctl/plan/plan_image.h"
#include "client/ctl/plan/plan_work.h"
#include "daemon/plan/cost/bound.h"
#include "daemon/plan/cost/heads.h"
#include "daemon/plan/cost/temporal.h"

#include <math.h>
#include <seqsync/exchange.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

static struct seqsync_chunk part_chunk(const void *of, size_t index)
{
    const struct plan_part *part = of;

    return part->chunks[index];
}

static struct holds rank_holds(const struct plan_work *work, uint32_t rank)
{
    const struct plan_part *part = &work->made.plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank];

    return (struct holds){
        .of = part, .at = part_chunk, .known = part->chunk_count, .count = part->chunk_count};
}

static json_t *ranks_json(const struct plan_work *work)
{
    json_t *ranks = json_array();

    for (uint32_t r = 0; r < work->input.rank_count; r++) {
        const struct cost_rank *rank = &work->made.ranks[r];
        const struct holds holds = rank_holds(work, r);
        json_array_append_new(
            ranks, json_pack("{s:i, s:i, s:I, s:I, s:o, s:I, s:I, s:I, s:f}", "rank", (int)r,
                             "node", (int)work->rank_nodes[r], "area", (json_int_t)rank->area,
                             "tokens", (json_int_t)rank->tokens, "chunks", holds_json(&holds),
                             "memory_bytes", (json_int_t)rank->memory_bytes, "bytes_in",
                             (json_int_t)rank->bytes_in, "bytes_out", (json_int_t)rank->bytes_out,
                             "predicted_seconds", rank->seconds));
    }
    return ranks;
}

static json_t *strategies_json(const struct plan_work *work)
{
    json_t *strategies = json_array();

    for (uint32_t i = 0; i < STRATEGIES_N; i++) {
        const struct strategy *strategy = &work->strategies[i];
        if (strategy->name) {
            json_array_append_new(strategies,
                                  json_pack("{s:s, s:b, s:s?, s:f, s:f, s:f, s:f}", "name",
                                            strategy->name, "taken", i == plan_chosen(work), "pin",
                                            strategy->pin, "imbalance", strategy->imbalance,
                                            "bytes_per_rank", strategy->bytes_per_rank,
                                            "bytes_per_node", strategy->bytes_per_node,
                                            "step_seconds", strategy->step_seconds));
        }
    }
    return strategies;
}

/* What would not be told apart in the table. */
#define SHOWN 1e-4

/* Why the plan was chosen where something else has a lower price, or was asked for and cannot be;
 * NULL: there is nothing to explain. */
static const char *explain_choice(const struct plan_work *work)
{
    const double taken = work->made.cost.step_seconds;
    const uint32_t chosen = plan_chosen(work);
    double cheapest = taken;
    uint32_t which = chosen;

    if (work->split == SEQSYNC_SPLIT_HEADS && !work->made.is_by_heads) {
        return "layers go by keys: they can go by heads only with the sequences' own masks, if all "
               "of these are full, causal, windows or blocks";
    }

    for (uint32_t i = 0; i < STRATEGIES_N; i++) {
        const struct strategy *strategy = &work->strategies[i];
        if (strategy->name && strategy->step_seconds < cheapest) {
            cheapest = strategy->step_seconds;
            which = i;
        }
    }
    if (which == chosen || cheapest > taken * (1 - SHOWN)) {
        return NULL;
    }
    if (work->described.placement != SEQSYNC_PLACE_AUTO || work->split != SEQSYNC_SPLIT_AUTO) {
        return "it was asked for, whatever it costs";
    }
    if (cheapest > taken * (1 - PLAN_STEP_PERMILLE * 1e-3)) {
        _Static_assert(PLAN_STEP_PERMILLE == 2, "the text says so");
        return "what is cheaper is so by less than 0.2 %: of such plans the one is taken that "
               "sends "
               "least between nodes, and reads least from other ranks";
    }
    if (work->known.has_memory) {
        return "what is cheaper is priced as if ranks had memory for it";
    }
    return which == STRATEGY_DATA_PARALLEL || which == STRATEGY_GROUPS_OF_4
               ? "what is cheaper has too many pieces for the time that a plan may take"
               : "what is cheaper is priced by formula, as if its work could be dealt evenly";
}

/* What a step sends between nodes for attention in all layers, as planned. */
struct traffic {
    int64_t queries;     /* that travel */
    int64_t query_bytes; /* of these */
    int64_t key_bytes;
    int64_t spared_bytes; /* of keys that stay because of these queries */
    int64_t head_bytes;   /* of layers that go by heads */
    int64_t switch_bytes; /* of the hidden state, between spatial and temporal layers */
};

/* Forward, and its gradient backward. */
static int64_t switch_bytes_of(const struct plan_work *work)
{
    const struct plan_model *model = &work->known.model;
    double tokens = 0;

    for (uint32_t n = 0; temporal_layers(&work->input) > 0 && n < work->made.plan->node_count;
         n++) {
        tokens += temporal_tokens(work->made.plan, n, /* is_node= */ true);
    }
    return (int64_t)(2. * model->switches * tokens * model->heads * model->head_dim *
                     model->element_bytes);
}

static struct traffic traffic_of(const struct plan_work *work)
{
    const struct plan *plan = work->made.plan;
    struct traffic traffic = {.switch_bytes = switch_bytes_of(work)};

    for (uint32_t i = 0; i < plan->loan_count; i++) {
        traffic.queries += plan->loans[i].count;
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &plan->spaces[s];
        const int64_t row_bytes = bound_row_bytes(&work->input, s);
        const bool has_keys = !work->made.is_by_heads || s != SEQSYNC_SPACE_TOKENS;
        for (uint32_t m = 0; has_keys && m < space->move_count; m++) {
            traffic.key_bytes += space->moves[m].rows * row_bytes;
        }
    }
    for (uint32_t n = 0; n < plan->node_count; n++) {
        traffic.spared_bytes += plan->spared_rows[n] * work->input.key_bytes;
    }
    traffic.query_bytes = traffic.queries * work->input.query_bytes;
    traffic.head_bytes = work->made.is_by_heads ? heads_traffic(plan, &work->input) : 0;
    return traffic;
}

/* Of any placement that gives no node more tokens than the plan's fullest has. */
static int64_t least_traffic(const struct plan_work *work)
{
    int64_t tokens[SEQSYNC_NODES_MAX] = {0}, most = 0;

    for (uint32_t r = 0; r < work->input.rank_count; r++) {
        const uint32_t node = work->rank_nodes[r];
        tokens[node] += work->made.ranks[r].tokens;
        most = tokens[node] > most ? tokens[node] : most;
    }
    return bound_traffic(&work->input, most);
}

static json_t *traffic_json(const struct plan_work *work)
{
    const struct traffic traffic = traffic_of(work);

    return json_pack("{s:I, s:I, s:I, s:I, s:I, s:I}", "head_bytes", (json_int_t)traffic.head_bytes,
                     "switch_bytes", (json_int_t)traffic.switch_bytes, "queries",
                     (json_int_t)traffic.queries, "query_bytes", (json_int_t)traffic.query_bytes,
                     "key_bytes", (json_int_t)traffic.key_bytes, "spared_key_bytes",
                     (json_int_t)traffic.spared_bytes);
}

static void print_traffic(const struct plan_work *work, const struct ctl *ctl)
{
    const struct traffic traffic = traffic_of(work);
    char keys[32], queries[32], spared[32], least[32], memory[32];

    fprintf(ctl->out, "between nodes, a step moves %s of keys, values and their gradients",
            text_bytes(keys, sizeof(keys), (uint64_t)traffic.key_bytes));
    if (traffic.queries > 0) {
        fprintf(ctl->out,
                ",\nand %s for %lld queries that go to their keys, which spares it %s of those",
                text_bytes(queries, sizeof(queries), (uint64_t)traffic.query_bytes),
                (long long)traffic.queries,
                text_bytes(spared, sizeof(spared), (uint64_t)traffic.spared_bytes));
    }
    if (work->made.is_by_heads) {
        fprintf(ctl->out, ",\nand %s of layers that go by heads",
                text_bytes(queries, sizeof(queries), (uint64_t)traffic.head_bytes));
    }
    if (traffic.switch_bytes > 0) {
        fprintf(ctl->out, ",\nand %s of hidden state between spatial and temporal layers",
                text_bytes(queries, sizeof(queries), (uint64_t)traffic.switch_bytes));
    }
    fprintf(ctl->out,
            "\nlower bounds by keys, whatever the placement: %s between nodes, if none is to hold "
            "more tokens,\nand %s of memory on the fullest rank\n\n",
            text_bytes(least, sizeof(least), (uint64_t)least_traffic(work)),
            text_bytes(memory, sizeof(memory), (uint64_t)bound_memory(&work->input)));
    if (work->made.is_apart) {
        fputs("keys and values of other nodes do not fit into the ranks' memory all at once: they "
              "come bit by\nbit, and once more for the backward pass\n\n",
              ctl->out);
    }
}

static int answer_json(const struct plan_work *work, const struct ctl *ctl, struct error *error)
{
    json_t *root = json_pack(
        "{s:s, s:f, s:f, s:f, s:f, s:f, s:I, s:I, s:b, s:f, s:s, s:s?, s:o, s:o, s:o, s:o}",
        "schema", "seqctl.plan/1", "imbalance", work->made.cost.imbalance, "token_imbalance",
        work->made.cost.token_imbalance, "remote_kv_ratio", work->made.cost.remote_kv_ratio,
        "predicted_step_seconds", work->made.cost.step_seconds, "lower_bound_seconds",
        work->made.cost.lower_bound_seconds, "lower_bound_traffic_bytes",
        (json_int_t)least_traffic(work), "lower_bound_memory_bytes",
        (json_int_t)bound_memory(&work->input), "keys_apart", work->made.is_apart,
        "plan_microseconds", work->made.microseconds, "strategy",
        work->strategies[plan_chosen(work)].name, "note", explain_choice(work), "strategies",
        strategies_json(work), "between_nodes", traffic_json(work), "per_rank", ranks_json(work),
        "assumed_flops", work->known.has_flops ? json_null() : json_real(PLAN_ASSUMED_FLOPS));

    return show_json(ctl, root, error);
}

static void seconds_cell(struct table *table, double seconds)
{
    char text[32];

    table_cell(table, "%s", text_seconds(text, sizeof(text), seconds));
    table_plain(table, "%.9g", floor(1e9 * seconds) / 1e9);
}

static int print_ranks(const struct plan_work *work, const struct ctl *ctl, struct error *error)
{
    static const struct table_column columns[] = {
        {"RANK", TABLE_RIGHT},
        {"NODE", TABLE_RIGHT},
        {"TOKENS", TABLE_RIGHT},
        {"HOLDS", TABLE_TRUNC},
        {"AREA", TABLE_RIGHT | TABLE_SPARE},
        {"IN", TABLE_RIGHT},
        {"OUT", TABLE_RIGHT | TABLE_SPARE},
        {"MEMORY", TABLE_RIGHT},
        {"TIME", TABLE_RIGHT},
    };
    struct table *table = table_new(columns, sizeof(columns) / sizeof(columns[0]));

    for (uint32_t r = 0; r < work->input.rank_count; r++) {
        const struct cost_rank *rank = &work->made.ranks[r];
        const struct holds holds = rank_holds(work, r);
        table_row(table);
        table_cell(table, "%u", r);
        table_cell(table, "%u", work->rank_nodes[r]);
        table_cell(table, "%lld", (long long)rank->tokens);
        holds_cell(table, ctl, &holds, 3);
        table_count(table, rank->area);
        table_bytes(table, (uint64_t)rank->bytes_in);
        table_bytes(table, (uint64_t)rank->bytes_out);
        table_bytes(table, (uint64_t)rank->memory_bytes);
        seconds_cell(table, rank->seconds);
    }
    const int status = table_print(table, ctl, error);
    table_free(table);
    return status;
}

/* Whether the plan does the same, and has its line already. */
static bool is_chosen(const struct plan_work *work, uint32_t strategy)
{
    return strategy != STRATEGY_PLANNED &&
           strcmp(work->strategies[strategy].name, work->strategies[STRATEGY_PLANNED].name) == 0;
}

static int print_strategies(const struct plan_work *work, const struct ctl *ctl,
                            struct error *error)
{
    static const struct table_column columns[] = {{"STRATEGY", 0},
                                                  {"STEP", TABLE_RIGHT},
                                                  {"IMBALANCE", TABLE_RIGHT},
                                                  {"BYTES/RANK", TABLE_RIGHT},
                                                  {"BYTES/NODE", TABLE_RIGHT},
                                                  {"PIN", 0}};
    struct table *table = table_new(columns, sizeof(columns) / sizeof(columns[0]));

    for (uint32_t i = 0; i < STRATEGIES_N; i++) {
        const struct strategy *strategy = &work->strategies[i];
        if (!strategy->name || is_chosen(work, i)) {
            continue;
        }
        table_row(table);
        table_cell(table, "%s%s", strategy->name, i == plan_chosen(work) ? " (chosen)" : "");
        seconds_cell(table, strategy->step_seconds);
        table_cell(table, "%.3f", strategy->imbalance);
        table_bytes(table, (uint64_t)strategy->bytes_per_rank);
        table_bytes(table, (uint64_t)strategy->bytes_per_node);
        table_cell(table, "%s", strategy->pin ? strategy->pin : "(price only)");
    }
    const int status = table_print(table, ctl, error);
    table_free(table);
    return status;
}

static uint32_t terminal_columns(void)
{
    struct winsize size;

    return ioctl(STDOUT_FILENO, TIOCGWINSZ, &size) == 0 && size.ws_col > 0 ? size.ws_col : 80;
}

static int answer_text(const struct plan_work *work, const struct ctl *ctl, struct error *error)
{
    char step[32], bound[32];
    int status = print_ranks(work, ctl, error);

    if (status != EX_OK || ctl->format == CTL_CSV || ctl->format == CTL_NAME) {
        return status;
    }
    fprintf(ctl->out,
            "\nwork %.3f and tokens %.3f of the mean at most; K/V rows read %.3f of what a ring "
            "moves\npredicted step %s, no less than %s; planned in %.1f ms\n",
            work->made.cost.imbalance, work->made.cost.token_imbalance,
            work->made.cost.remote_kv_ratio,
            text_seconds(step, sizeof(step), work->made.cost.step_seconds),
            text_seconds(bound, sizeof(bound), work->made.cost.lower_bound_seconds),
            work->made.microseconds * 1e-3);
    if (!work->known.has_flops) {
        fprintf(ctl->out,
                "the times assume %g GFLOP/s for a rank, as on a CPU; for GPUs, add \"flops\" to "
                "the file of --model\n",
                PLAN_ASSUMED_FLOPS / 1e9);
    }
    print_traffic(work, ctl);
    status = print_strategies(work, ctl, error);
    const char *note = explain_choice(work);
    if (note) {
        fprintf(ctl->out, "\n%s\n", note);
    }
    return status == EX_OK ? plan_image_print(ctl, work->made.plan, terminal_columns(), error)
                           : status;
}

int plan_answer(const struct plan_work *work, const struct ctl *ctl, struct error *error)
{
    return (ctl->json ? answer_json : answer_text)(work, ctl, error);
}
