/*
 * What plans are worth and how long they take: how even the work is, how much is read from other
 * ranks, the predicted step by its lower bound, and the processor time of planning. Packs of
 * documents and batches of videos are drawn from tables with a seed, so that every run plans the
 * same. Each rank is a node of its own where traffic is counted. Up to 64 ranks, the time is that
 * of the plan of all nodes; beyond, of the slowest of some nodes that each make their own part of
 * it. Last come the rows of bench_speeds.h, which take workers and some minutes.
 *
 *     bench_plan [--json] [--data DIR] [--seed N] [--no-workers] [--sequences]
 *
 * --sequences: only the rows of batches with many sequences.
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "daemon/plan/cache.h"
#include "daemon/plan/cost/cost.h"
#include "daemon/plan/planner.h"
#include "daemon/plan/strategy.h"
#include "daemon/plan/validate/validator.h"
#include "tests/bench/bench_plan_data.h"
#include "tests/bench/bench_speeds.h"

#define PACKS PLAN_DATA_PACKS

/* Changes that are tried when there are 200 ms. */
#define REFINED_MOVES 400000

#define WHOLE_RANKS_MAX 64
#define NODES_MEASURED 4

/* Nodes are what traffic is counted between; more ranks than nodes can be are put on nodes in turn.
 */
struct setting {
    uint32_t ranks;
    uint32_t nodes;
    uint64_t moves;
    const uint32_t *speeds;
    const struct plan_model *model;
    int64_t token_work;
    uint32_t placement;
    const struct plan_layers *lending; /* layers whose queries may travel */
};

struct outcome {
    struct cost cost;
    struct strategy strategies[STRATEGIES_N];
    double plan_ms;
    double validate_ms;
};

static struct plan_data data;
static uint64_t first_seed;
static struct seqsync_sequence sequences[SEQSYNC_SEQUENCES_MAX];
static uint32_t rank_nodes[SEQSYNC_RANKS_MAX];
static struct cost_rank cost_ranks[SEQSYNC_RANKS_MAX];
static double wasted_tokens; /* that ranks hold in any plan, beyond those of the batch */

/* A planner has a core for itself; what else runs on this machine is not its fault. */
static double processor_seconds(void)
{
    struct timespec now;

    (void)clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return (double)now.tv_sec + 1e-9 * (double)now.tv_nsec;
}

static void give_up(const char *why)
{
    (void)fprintf(stderr, "bench_plan: %s\n", why);
    exit(EXIT_FAILURE);
}

/* Plans and validates as @input says; the longest times stay in @ret. */
static struct plan *measure_plan(const struct plan_input *input, struct outcome *ret)
{
    struct plan *plan;
    double start = processor_seconds();

    if (plan_new(input, 1, &plan) < 0) {
        give_up("out of memory");
    }
    const double plan_ms = 1e3 * (processor_seconds() - start);
    start = processor_seconds();
    const char *why = plan_validate(plan, input);
    const double validate_ms = 1e3 * (processor_seconds() - start);
    if (why) {
        give_up(why);
    }
    ret->plan_ms = plan_ms > ret->plan_ms ? plan_ms : ret->plan_ms;
    ret->validate_ms = validate_ms > ret->validate_ms ? validate_ms : ret->validate_ms;
    return plan;
}

/* As single nodes plan, from the first to the last. All must have the digest of the whole. */
static void measure_nodes(const struct plan_input *whole, uint64_t digest, struct outcome *ret)
{
    ret->plan_ms = ret->validate_ms = 0;
    for (uint32_t i = 0; i < NODES_MEASURED; i++) {
        const uint32_t node = i * (whole->node_count - 1) / (NODES_MEASURED - 1);
        struct plan_input input = *whole;
        input.node = &node;
        struct plan *plan = measure_plan(&input, ret);
        if (plan->digest != digest) {
            give_up("a node's plan has another digest than the whole one");
        }
        plan_free(plan);
    }
}

static void measure(uint32_t sequence_count, const struct setting *setting, struct outcome *ret)
{
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = sequence_count,
                                        .context_role = SEQSYNC_SHARDED,
                                        .placement = setting->placement};
    struct plan_input input = {.batch = &batch,
                               .rank_nodes = rank_nodes,
                               .rank_count = setting->ranks,
                               .node_count = setting->nodes,
                               .rank_speeds = setting->speeds,
                               .token_work = setting->token_work,
                               .model = setting->model,
                               .moves = setting->moves};

    if (setting->lending) {
        plan_allow_loans(&input, setting->lending);
    }
    for (uint32_t r = 0; r < setting->ranks; r++) {
        rank_nodes[r] = (uint32_t)((uint64_t)r * setting->nodes / setting->ranks);
    }
    const char *why = plan_input_check(&input);
    if (why) {
        give_up(why);
    }
    ret->plan_ms = ret->validate_ms = 0;
    struct plan *plan = measure_plan(&input, ret);
    if (cost_plan(plan, &input, cost_ranks, &ret->cost) < 0 ||
        strategies_of(&input, plan, &ret->cost, cost_ranks, ret->strategies) < 0) {
        give_up("out of memory");
    }
    for (uint32_t s = 0; s < sequence_count; s++) {
        wasted_tokens -= (double)sequences[s].tokens;
    }
    for (uint32_t r = 0; r < setting->ranks; r++) {
        wasted_tokens += (double)cost_ranks[r].tokens;
    }
    if (setting->ranks > WHOLE_RANKS_MAX) {
        measure_nodes(&input, plan->digest, ret);
    }
    plan_free(plan);
}

static void add_row(struct bench_report *report, const char *what, const char *which,
                    const char *unit, double *values, enum bench_target target, double bound)
{
    char name[96];
    double mean = 0;

    for (int p = 0; p < PACKS; p++) {
        mean += values[p] / PACKS;
    }
    (void)snprintf(name, sizeof(name), "%s_%s", what, which);
    bench_report_add(report, name, unit, &mean, 1, target, bound);
}

/* Means over the packs, as the targets are; times are their medians. */
static void bench_packs(struct bench_report *report, uint32_t ranks, uint32_t mask, bool is_refined,
                        double ratio_target)
{
    const struct setting setting = {.ranks = ranks,
                                    .nodes = ranks <= SEQSYNC_NODES_MAX ? ranks : SEQSYNC_NODES_MAX,
                                    .moves = is_refined ? REFINED_MOVES : 0};
    double area[PACKS], tokens[PACKS], ratio[PACKS], ms[PACKS];
    char what[64], name[96];

    for (uint64_t p = 0; p < PACKS; p++) {
        struct outcome outcome;
        const uint32_t count = plan_data_pack(&data, first_seed + plan_data_seed(ranks, p),
                                              ranks * PLAN_DATA_RANK_TOKENS, mask, sequences);
        measure(count, &setting, &outcome);
        area[p] = outcome.cost.imbalance;
        tokens[p] = outcome.cost.token_imbalance;
        ratio[p] = outcome.cost.remote_kv_ratio;
        ms[p] = outcome.plan_ms;
    }
    (void)snprintf(what, sizeof(what), "varlen_%s_%u%s",
                   mask == SEQSYNC_MASK_CAUSAL ? "causal" : "full", ranks,
                   is_refined ? "_refined" : "");
    add_row(report, what, "area", "max/mean", area, BENCH_AT_MOST, 1.05);
    add_row(report, what, "tokens", "max/mean", tokens, BENCH_AT_MOST, 1.10);
    add_row(report, what, "remote_kv", "of ring", ratio, BENCH_AT_MOST, ratio_target);
    (void)snprintf(name, sizeof(name), "%s_plan", what);
    bench_report_add(report, name, "ms", ms, PACKS,
                     ranks <= 64 ? BENCH_TIME_AT_MOST : BENCH_NO_TARGET, is_refined ? 200 : 10);
}

static void bench_videos(struct bench_report *report, uint32_t ranks)
{
    const struct setting setting = {.ranks = ranks,
                                    .nodes = ranks / 8,
                                    .model = &plan_data_model,
                                    .token_work = PLAN_DATA_TOKEN_WORK};
    double step[PACKS], whole[PACKS], fours[PACKS], ulysses[PACKS], ms[PACKS];
    char what[64], name[96];

    for (uint64_t p = 0; p < PACKS; p++) {
        struct outcome outcome;
        measure(plan_data_videos(&data, first_seed + plan_data_seed(ranks, p), ranks, sequences),
                &setting, &outcome);
        const double bound = outcome.cost.lower_bound_seconds;
        step[p] = outcome.cost.step_seconds / bound;
        whole[p] = outcome.strategies[STRATEGY_DATA_PARALLEL].step_seconds / bound;
        fours[p] = outcome.strategies[STRATEGY_GROUPS_OF_4].step_seconds / bound;
        ulysses[p] = outcome.strategies[STRATEGY_ULYSSES].step_seconds / bound;
        ms[p] = outcome.plan_ms;
    }
    (void)snprintf(what, sizeof(what), "open_sora_%u", ranks);
    add_row(report, what, "step", "of bound", step, BENCH_AT_MOST, 1.05);
    add_row(report, what, "step_data_parallel", "of bound", whole, BENCH_NO_TARGET, 0);
    add_row(report, what, "step_groups_of_4", "of bound", fours, BENCH_NO_TARGET, 0);
    add_row(report, what, "step_ulysses", "of bound", ulysses, BENCH_NO_TARGET, 0);
    (void)snprintf(name, sizeof(name), "%s_plan", what);
    bench_report_add(report, name, "ms", ms, PACKS, BENCH_NO_TARGET, 0);
}

/* Every other rank computes 0.6 as fast. */
static void bench_two_speeds(struct bench_report *report, uint32_t ranks, uint32_t mask)
{
    uint32_t speeds[SEQSYNC_RANKS_MAX];
    const struct setting setting = {.ranks = ranks, .nodes = ranks, .speeds = speeds};
    double step[PACKS];
    char what[64];

    for (uint32_t r = 0; r < ranks; r++) {
        speeds[r] = r % 2 ? 6 : 10;
    }
    for (uint64_t p = 0; p < PACKS; p++) {
        struct outcome outcome;
        measure(plan_data_pack(&data, first_seed + plan_data_seed(ranks, p),
                               ranks * PLAN_DATA_RANK_TOKENS, mask, sequences),
                &setting, &outcome);
        step[p] = outcome.cost.step_seconds / outcome.cost.lower_bound_seconds;
    }
    (void)snprintf(what, sizeof(what), "two_speeds_%s_%u",
                   mask == SEQSYNC_MASK_CAUSAL ? "causal" : "full", ranks);
    add_row(report, what, "step", "of bound", step, BENCH_AT_MOST, 1.07);
}

/* Sequences of equal length. */
static void bench_time(struct bench_report *report, const char *what, const struct setting *setting,
                       uint32_t count, int64_t tokens, uint32_t mask, double target)
{
    double ms[PACKS], validate_ms[PACKS];
    char name[96];

    for (int p = 0; p < PACKS; p++) {
        struct outcome outcome;
        for (uint32_t s = 0; s < count; s++) {
            sequences[s] = (struct seqsync_sequence){
                .tokens = tokens + s % 7,
                .mask = mask,
                .window_left = mask == SEQSYNC_MASK_WINDOW ? 512 : 0,
            };
        }
        measure(count, setting, &outcome);
        ms[p] = outcome.plan_ms;
        validate_ms[p] = outcome.validate_ms;
    }
    (void)snprintf(name, sizeof(name), "plan_%s", what);
    bench_report_add(report, name, "ms", ms, PACKS,
                     target > 0 ? BENCH_TIME_AT_MOST : BENCH_NO_TARGET, target);
    (void)snprintf(name, sizeof(name), "validate_%s", what);
    bench_report_add(report, name, "ms", validate_ms, PACKS, BENCH_NO_TARGET, 0);
}

/* A million tokens of documents over as many ranks as there can be. */
static void bench_many_ranks(struct bench_report *report)
{
    const struct setting setting = {.ranks = 1024, .nodes = 64};
    double ms[PACKS], area[PACKS];

    for (uint64_t p = 0; p < PACKS; p++) {
        struct outcome outcome;
        measure(
            plan_data_pack(&data, first_seed + 1000 * p, 1 << 20, SEQSYNC_MASK_CAUSAL, sequences),
            &setting, &outcome);
        ms[p] = outcome.plan_ms;
        area[p] = outcome.cost.imbalance;
    }
    add_row(report, "varlen_causal_1024", "area", "max/mean", area, BENCH_NO_TARGET, 0);
    bench_report_add(report, "varlen_causal_1024_plan", "ms", ms, PACKS, BENCH_TIME_AT_MOST, 100);
}

/* Documents whose ends go to their keys. Contiguous runs cut most of them at nodes. */
static void bench_loans(struct bench_report *report, uint32_t ranks, uint32_t placement,
                        const char *name, double target)
{
    const struct plan_layers layers = {
        .count = 1, .heads = 32, .heads_kv = 32, .head_dim = 128, .element_bytes = 4};
    const struct setting setting = {
        .ranks = ranks, .nodes = ranks / 8, .placement = placement, .lending = &layers};
    double ms[PACKS];

    for (uint64_t p = 0; p < PACKS; p++) {
        struct outcome outcome;
        measure(plan_data_pack(&data, first_seed + plan_data_seed(ranks, p),
                               ranks * PLAN_DATA_RANK_TOKENS, SEQSYNC_MASK_CAUSAL, sequences),
                &setting, &outcome);
        ms[p] = outcome.plan_ms;
    }
    bench_report_add(report, name, "ms", ms, PACKS, BENCH_TIME_AT_MOST, target);
}

/* A plan that is found again: the digest of an input of 2,048 sequences on 1,024 ranks,
 * and the look into a full cache. */
static void bench_cache(struct bench_report *report)
{
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = PLAN_DATA_SEQUENCES,
                                        .context_role = SEQSYNC_SHARDED};
    const struct plan_input input = {
        .batch = &batch, .rank_nodes = rank_nodes, .rank_count = 1024, .node_count = 64};
    static struct plan_cache cache;
    double us[PACKS];
    struct plan *plan;

    for (uint32_t s = 0; s < PLAN_DATA_SEQUENCES; s++) {
        sequences[s] = (struct seqsync_sequence){.tokens = 100 + s, .mask = SEQSYNC_MASK_CAUSAL};
    }
    for (uint32_t r = 0; r < 1024; r++) {
        rank_nodes[r] = r / 16;
    }
    if (plan_new(&input, 1, &plan) < 0) {
        give_up("out of memory");
    }
    plan_cache_init(&cache, PLAN_CACHE_MAX);
    for (uint64_t key = 1; key < PLAN_CACHE_MAX; key++) {
        plan_cache_add(&cache, key, plan);
    }
    plan_cache_add(&cache, plan_input_digest(&input, 1), plan);
    for (int p = 0; p < PACKS; p++) {
        const double start = processor_seconds();
        struct plan *found = plan_cache_find(&cache, plan_input_digest(&input, 1));
        us[p] = 1e6 * (processor_seconds() - start);
        if (found != plan) {
            give_up("a plan is not found again");
        }
        plan_free(found);
    }
    plan_cache_deinit(&cache);
    plan_free(plan);
    bench_report_add(report, "plan_cached", "us", us, PACKS, BENCH_TIME_AT_MOST, 50);
}

static void bench_times(struct bench_report *report)
{
    const struct setting small = {.ranks = 8, .nodes = 2};
    const struct setting large = {.ranks = 64, .nodes = 8};
    const struct setting huge = {.ranks = 1024, .nodes = 16};

    bench_time(report, "video_8", &small, 1, 56700, SEQSYNC_MASK_FULL, 10);
    bench_time(report, "causal_64_chunks_1024", &large, 8, 16000, SEQSYNC_MASK_CAUSAL, 10);
    bench_time(report, "full_64_chunks_1024", &large, 8, 16000, SEQSYNC_MASK_FULL, 10);
    bench_time(report, "window_64_chunks_1024", &large, 8, 16000, SEQSYNC_MASK_WINDOW, 10);
    bench_time(report, "packed_64_documents_1024", &large, 1024, 900, SEQSYNC_MASK_FULL, 10);
    bench_time(report, "causal_1024", &huge, 1, 1 << 20, SEQSYNC_MASK_CAUSAL, 100);
    bench_time(report, "documents_1024", &huge, 1024, 1020, SEQSYNC_MASK_CAUSAL, 100);
}

/* Milliseconds that the first node takes to plan and validate @count documents, the least of two
 * runs. Mixed lengths are from 1 to 4,096 tokens, about as many in each power of two. */
static double time_documents(const struct setting *setting, uint32_t count, bool is_mixed)
{
    const uint32_t node = 0;
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = count,
                                        .placement = setting->placement};
    struct plan_input input = {.batch = &batch,
                               .rank_nodes = rank_nodes,
                               .rank_count = setting->ranks,
                               .node_count = setting->nodes,
                               .node = &node};
    uint64_t random = first_seed;
    double least = 0;

    plan_allow_loans(&input, setting->lending);
    for (uint32_t r = 0; r < setting->ranks; r++) {
        rank_nodes[r] = r * setting->nodes / setting->ranks;
    }
    for (uint32_t s = 0; s < count; s++) {
        random = random * 6364136223846793005u + 1442695040888963407u;
        const int64_t mixed = 1 + (int64_t)(random >> 52 >> (random >> 32) % 10);
        sequences[s] =
            (struct seqsync_sequence){.tokens = is_mixed ? mixed : 50, .mask = SEQSYNC_MASK_CAUSAL};
    }
    for (int run = 0; run < 2; run++) {
        struct outcome outcome = {0};
        plan_free(measure_plan(&input, &outcome));
        const double ms = outcome.plan_ms + outcome.validate_ms;
        least = run == 0 || ms < least ? ms : least;
    }
    return least;
}

/* Time per document may grow a little with their number, as sorting and caches have it. */
static void bench_growth(struct bench_report *report, const struct setting *setting, bool is_mixed)
{
    double ms[3];
    char name[96];
    char what[64];

    (void)snprintf(what, sizeof(what), "%s_%s_%u", is_mixed ? "mixed" : "short",
                   strategy_places[setting->placement], setting->ranks);
    for (uint32_t i = 0; i < 3; i++) {
        const uint32_t count = SEQSYNC_SEQUENCES_MAX / 16 << 2 * i;
        ms[i] = time_documents(setting, count, is_mixed);
        (void)snprintf(name, sizeof(name), "plan_%s_documents_%u", what, count);
        bench_report_add(report, name, "ms", &ms[i], 1, BENCH_NO_TARGET, 0);
    }
    double growth = ms[2] / ms[0] / 16;
    (void)snprintf(name, sizeof(name), "plan_%s_growth", what);
    bench_report_add(report, name, "of linear", &growth, 1, BENCH_TIME_AT_MOST, 3);
}

static void bench_many_sequences(struct bench_report *report)
{
    const struct plan_layers layers = {
        .count = 1, .heads = 32, .heads_kv = 32, .head_dim = 128, .element_bytes = 4};

    for (uint32_t ranks = 4; ranks <= 64; ranks *= 16) {
        for (uint32_t placement = 0; placement <= SEQSYNC_PLACE_LAST; placement++) {
            const struct setting setting = {.ranks = ranks,
                                            .nodes = ranks == 4 ? 2 : 8,
                                            .placement = placement,
                                            .lending = &layers};
            /* Two are the same as auto here, and zigzag over 64 ranks has too many tiles. */
            if (placement != SEQSYNC_PLACE_SEARCHED && placement != SEQSYNC_PLACE_MEASURED &&
                (placement != SEQSYNC_PLACE_ZIGZAG || ranks == 4)) {
                bench_growth(report, &setting, /* is_mixed= */ false);
                bench_growth(report, &setting, /* is_mixed= */ true);
            }
        }
    }
}

struct options {
    const char *folder;
    bool is_json;
    bool has_workers;
    bool only_sequences;
};

static struct options parse(int argc, char **argv)
{
    struct options options = {.has_workers = true};

    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i], "--json") == 0) {
            options.is_json = true;
        } else if (strcmp(argv[i], "--data") == 0 && i + 1 < argc) {
            options.folder = argv[++i];
        } else if (strcmp(argv[i], "--seed") == 0 && i + 1 < argc) {
            first_seed = strtoull(argv[++i], NULL, 0);
        } else if (strcmp(argv[i], "--no-workers") == 0) {
            options.has_workers = false;
        } else if (strcmp(argv[i], "--sequences") == 0) {
            options.only_sequences = true;
        } else {
            (void)fprintf(stderr, "usage: bench_plan [--json] [--data DIR] [--seed N] "
                                  "[--no-workers] [--sequences]\n");
            exit(2);
        }
    }
    return options;
}

static void bench_plans(struct bench_report *report)
{
    static const double refined[] = {.13, .14, .14, .14};

    for (uint32_t i = 0; i < 4; i++) {
        bench_packs(report, 8u << i, SEQSYNC_MASK_CAUSAL, false, .15);
    }
    for (uint32_t i = 0; i < 4; i++) {
        bench_packs(report, 8u << i, SEQSYNC_MASK_CAUSAL, true, refined[i]);
    }
    bench_packs(report, 64, SEQSYNC_MASK_FULL, false, .20);
    bench_packs(report, 64, SEQSYNC_MASK_FULL, true, .20);
    bench_packs(report, 128, SEQSYNC_MASK_CAUSAL, false, .20);
    for (uint32_t ranks = 8; ranks <= 128; ranks *= 4) {
        bench_videos(report, ranks);
    }
    bench_two_speeds(report, 8, SEQSYNC_MASK_CAUSAL);
    bench_two_speeds(report, 64, SEQSYNC_MASK_CAUSAL);
    bench_two_speeds(report, 64, SEQSYNC_MASK_FULL);
    bench_many_ranks(report);
    bench_times(report);
    bench_loans(report, 64, SEQSYNC_PLACE_SEARCHED, "plan_lent_64", 10);
    bench_loans(report, 64, SEQSYNC_PLACE_CONTIGUOUS, "plan_lent_64_contiguous", 10);
    bench_loans(report, 1024, SEQSYNC_PLACE_SEARCHED, "plan_lent_1024", 100);
    bench_loans(report, 1024, SEQSYNC_PLACE_CONTIGUOUS, "plan_lent_1024_contiguous", 100);
    bench_cache(report);
    bench_report_add(report, "wasted_tokens", "", &wasted_tokens, 1, BENCH_AT_MOST, 0);
}

int main(int argc, char **argv)
{
    const struct options options = parse(argc, argv);

    if (!plan_data_read(&data, options.folder)) {
        return EXIT_FAILURE;
    }
    struct bench_report *report = bench_report_new();
    bench_report_machine(report, "tables", data.is_built_in ? "built in" : "read");
    if (!options.only_sequences) {
        bench_plans(report);
    }
    bench_many_sequences(report);
    if (options.has_workers && !options.only_sequences) {
        bench_speeds(report);
    }
    const bool is_met = bench_report_print(report, options.is_json);
    bench_report_free(report);
    return is_met ? EXIT_SUCCESS : EXIT_FAILURE;
}
