/* The verb plan, from a batch in a file to the answer. */
#include "client/ctl/plan/plan.h"

#include "client/ctl/command.h"
#include "client/ctl/plan/plan_model.h"
#include "tests/bench/bench_plan_data.h"
#include "tests/support/tmp.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <jansson.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

struct fixture {
    struct tmp tmp;
    struct ctl ctl;
    struct error error;
    char batch[TMP_PATH_MAX];
    char *text;
    size_t length;
};

static int set_up(void **state)
{
    struct fixture *fixture = calloc(1, sizeof(*fixture));

    assert_non_null(fixture);
    tmp_make(&fixture->tmp);
    fixture->ctl.err = stderr;
    fixture->ctl.json = true;
    fixture->ctl.plan.batch =
        tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                  "{\"tokens\": 9000}\n\n{\"frames\":5,\"height\":8,\"width\":8,\"text\":20,"
                  "\"mask\":\"full\"}\n{\"tokens\":3000,\"mask\":\"window:200,10\"}\n");
    fixture->ctl.plan.mask = "causal";
    fixture->ctl.plan.ranks = 4;
    *state = fixture;
    return 0;
}

static int tear_down(void **state)
{
    struct fixture *fixture = *state;

    tmp_remove(&fixture->tmp);
    free(fixture->text);
    free(fixture);
    return 0;
}

static int run(struct fixture *fixture)
{
    free(fixture->text);
    fixture->text = NULL;
    fixture->error = (struct error){0};
    fixture->ctl.out = open_memstream(&fixture->text, &fixture->length);
    assert_non_null(fixture->ctl.out);
    const int status = plan_run(&fixture->ctl, &fixture->error);
    assert_int_equal(fclose(fixture->ctl.out), 0);
    return status;
}

static double number(const json_t *root, const char *key)
{
    const json_t *value = json_object_get(root, key);

    if (!json_is_number(value)) {
        fail_msg("the answer has no number \"%s\"", key);
    }
    return json_number_value(value);
}

static void the_answer_has_the_figures(void **state)
{
    struct fixture *fixture = *state;
    json_int_t tokens = 0;
    json_int_t area = 0;

    assert_int_equal(run(fixture), EX_OK);
    json_t *root = json_loads(fixture->text, 0, NULL);
    assert_non_null(root);
    assert_true(number(root, "imbalance") >= 1 && number(root, "imbalance") <= 1.05);
    assert_true(number(root, "remote_kv_ratio") > 0 && number(root, "remote_kv_ratio") < 1);
    assert_true(number(root, "lower_bound_seconds") > 0);
    assert_true(number(root, "predicted_step_seconds") >= number(root, "lower_bound_seconds"));
    assert_true(number(root, "plan_microseconds") > 0);
    assert_string_equal(json_string_value(json_object_get(root, "strategy")), "searched");
    const json_t *ranks = json_object_get(root, "per_rank");
    assert_int_equal(json_array_size(ranks), 4);
    for (size_t r = 0; r < 4; r++) {
        const json_t *rank = json_array_get(ranks, r);
        tokens += json_integer_value(json_object_get(rank, "tokens"));
        area += json_integer_value(json_object_get(rank, "area"));
    }
    assert_int_equal(tokens, 9000 + 5 * 8 * 8 + 20 + 3000);
    /* The last query of the longest sequence sees 9,000 keys, of 8 heads of 64 in f32. */
    assert_int_equal(number(root, "lower_bound_memory_bytes"), 9000 * 2 * 8 * 64 * 4);
    assert_int_equal(number(root, "lower_bound_traffic_bytes"), 0); /* one node */
    /* The window's queries see 211 keys but for those at both ends. */
    assert_int_equal(area, 9000 * 9001 / 2 + 340 * 340 + 3000 * 211 - 200 * 201 / 2 - 10 * 11 / 2);
    json_decref(root);
}

/* Two sequences of eight pieces each, of which a rank has the first and the last. */
static void ranks_hold_what_is_said(void **state)
{
    struct fixture *fixture = *state;
    int sequence, position, first, count;

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"tokens\": 80}\n{\"tokens\": 80}\n");
    fixture->ctl.plan.place = "zigzag";
    assert_int_equal(run(fixture), EX_OK);
    json_t *root = json_loads(fixture->text, 0, NULL);
    const json_t *rank = json_array_get(json_object_get(root, "per_rank"), 1);
    const json_t *chunks = json_object_get(rank, "chunks");
    assert_int_equal(json_array_size(chunks), 4);
    assert_int_equal(json_unpack(json_array_get(chunks, 3), "{s:i, s:i, s:i, s:i}", "sequence",
                                 &sequence, "position", &position, "first", &first, "count",
                                 &count),
                     0);
    assert_true(sequence == 1 && position == 60 && first == 140 && count == 10);
    json_decref(root);
    fixture->ctl.json = false;
    assert_int_equal(run(fixture), EX_OK);
    assert_non_null(strstr(fixture->text, " 0:10..19 0:60..69 1:10..19 +1 more "));
    fixture->ctl.format = CTL_WIDE;
    assert_int_equal(run(fixture), EX_OK);
    assert_non_null(strstr(fixture->text, " 0:10..19 0:60..69 1:10..19 1:60..69 "));
}

static void wide_tables_have_all_that_a_rank_holds(void **state)
{
    struct fixture *fixture = *state;
    FILE *file = fopen(fixture->batch, "we");

    assert_non_null(file);
    for (int i = 0; i < 1000; i++) {
        (void)fputs("{\"tokens\": 1}\n", file);
    }
    assert_int_equal(fclose(file), 0);
    fixture->ctl.json = false;
    fixture->ctl.format = CTL_WIDE;
    fixture->ctl.plan.ranks = 1;
    assert_int_equal(run(fixture), EX_OK);
    assert_non_null(strstr(fixture->text, " 0:0..0 1:0..0 "));
    assert_non_null(strstr(fixture->text, " 998:0..0 999:0..0 "));
}

static void csv_is_of_plain_numbers(void **state)
{
    struct fixture *fixture = *state;

    fixture->ctl.json = false;
    fixture->ctl.format = CTL_CSV;
    assert_int_equal(run(fixture), EX_OK);
    const char *at = strchr(fixture->text, '\n');
    assert_non_null(at);
    assert_int_equal(strspn(at, "0123456789.,: \n"), strlen(at));
}

/* Figures of the answer, in the mean over batches drawn from a table of lengths. */
struct figures {
    double imbalance;
    double token_imbalance;
    double remote_kv_ratio;
    double step; /* by its lower bound */
};

static struct figures figures_of(struct fixture *fixture, const struct plan_data *data,
                                 bool is_video, uint32_t ranks)
{
    static struct seqsync_sequence sequences[SEQSYNC_SEQUENCES_MAX];
    struct figures mean = {0};

    fixture->ctl.plan.ranks = ranks;
    for (uint64_t pack = 0; pack < PLAN_DATA_PACKS; pack++) {
        const uint64_t seed = plan_data_seed(ranks, pack);
        const uint32_t count = is_video ? plan_data_videos(data, seed, ranks, sequences)
                                        : plan_data_pack(data, seed, ranks * PLAN_DATA_RANK_TOKENS,
                                                         SEQSYNC_MASK_CAUSAL, sequences);
        FILE *file = fopen(fixture->batch, "we");
        assert_non_null(file);
        plan_data_write(file, sequences, count);
        assert_int_equal(fclose(file), 0);
        assert_int_equal(run(fixture), EX_OK);
        json_t *root = json_loads(fixture->text, 0, NULL);
        mean.imbalance += number(root, "imbalance") / PLAN_DATA_PACKS;
        mean.token_imbalance += number(root, "token_imbalance") / PLAN_DATA_PACKS;
        mean.remote_kv_ratio += number(root, "remote_kv_ratio") / PLAN_DATA_PACKS;
        mean.step += number(root, "predicted_step_seconds") / number(root, "lower_bound_seconds") /
                     PLAN_DATA_PACKS;
        json_decref(root);
    }
    return mean;
}

static void batches_of_real_lengths_are_even_and_read_little(void **state)
{
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];
    struct plan_data data;

    assert_true(plan_data_read(&data, NULL));
    for (uint32_t ranks = 8; ranks <= 64; ranks *= 2) {
        const struct figures documents = figures_of(fixture, &data, false, ranks);
        assert_true(documents.imbalance <= 1.05);
        assert_true(documents.token_imbalance <= 1.10);
        assert_true(documents.remote_kv_ratio <= .15);
    }
    FILE *file = fopen(tmp_file(&fixture->tmp, model, "model.json"), "we");
    assert_non_null(file);
    plan_data_write_model(file);
    assert_int_equal(fclose(file), 0);
    fixture->ctl.plan.model = model;
    for (uint32_t ranks = 8; ranks <= 128; ranks *= 4) {
        assert_true(figures_of(fixture, &data, true, ranks).step <= 1.05);
    }
    fixture->ctl.plan.model = NULL;
}

static void sequences_have_masks_of_their_own(void **state)
{
    struct fixture *fixture = *state;
    json_int_t area = 0;

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"frames\":3,\"height\":2,\"width\":5,\"text\":4,\"mask\":\"frames\"}\n"
                    "{\"tokens\":9,\"mask\":\"prefix:3\"}\n{\"tokens\":6,\"mask\":\"blocks:3\"}\n"
                    "{\"frames\":3,\"height\":2,\"width\":5,\"mask\":\"spatial\"}\n");
    assert_int_equal(run(fixture), EX_OK);
    json_t *root = json_loads(fixture->text, 0, NULL);
    for (size_t r = 0; r < 4; r++) {
        const json_t *rank = json_array_get(json_object_get(root, "per_rank"), r);
        area += json_integer_value(json_object_get(rank, "area"));
    }
    assert_int_equal(area, (4 * 4 + 10 * (14 + 24 + 34)) + (3 * 3 + 4 + 5 + 6 + 7 + 8 + 9) +
                               (3 * 3 + 3 * 6) + 3 * 10 * 10);
    json_decref(root);
}

static json_t *plan_json(struct fixture *fixture)
{
    assert_int_equal(run(fixture), EX_OK);
    return json_loads(fixture->text, 0, NULL);
}

static void assert_strategy(struct fixture *fixture, const char *name, const char *pin)
{
    json_t *root = plan_json(fixture);
    const json_t *strategies = json_object_get(root, "strategies"), *strategy;
    size_t i, taken = 0;

    assert_string_equal(json_string_value(json_object_get(root, "strategy")), name);
    json_array_foreach(strategies, i, strategy)
    {
        if (json_is_true(json_object_get(strategy, "taken"))) {
            taken++;
            assert_string_equal(json_string_value(json_object_get(strategy, "name")), name);
            assert_string_equal(json_string_value(json_object_get(strategy, "pin")), pin);
            assert_true(
                fabs(number(strategy, "step_seconds") / number(root, "predicted_step_seconds") -
                     1) < 1e-6);
        }
    }
    assert_int_equal(taken, 1);
    json_decref(root);
}

/* The strategy is what the plan does, and what it is said to cost; others are named with the way to
 * ask for them. */
static void what_is_asked_for_is_the_strategy(void **state)
{
    struct fixture *fixture = *state;

    fixture->ctl.plan.place = "whole";
    fixture->ctl.plan.split = "keys";
    assert_strategy(fixture, "data parallelism", "whole");
    json_t *root = plan_json(fixture);
    assert_non_null(strstr(json_string_value(json_object_get(root, "note")), "was asked for"));
    const json_t *strategies = json_object_get(root, "strategies");
    assert_int_equal(json_array_size(strategies), 5);
    assert_string_equal(json_string_value(json_object_get(json_array_get(strategies, 2), "pin")),
                        "zigzag");
    json_decref(root);
    /* One rank has most of the work, which heads spread over all. */
    fixture->ctl.plan.split = NULL;
    assert_strategy(fixture, "ulysses", "heads");
    fixture->ctl.plan.place = "searched";
    assert_strategy(fixture, "searched", "searched");
    fixture->ctl.plan.place = "groups-of-4";
    fixture->ctl.plan.ranks = 8;
    fixture->ctl.plan.split = "keys";
    assert_strategy(fixture, "groups of four", "groups-of-4");
    fixture->ctl.plan.place = "ulysses";
    assert_int_equal(run(fixture), EX_USAGE);
}

static void expect_note(struct fixture *fixture, const char *text)
{
    json_t *root = plan_json(fixture);
    const char *note = json_string_value(json_object_get(root, "note"));

    assert_non_null(note);
    assert_non_null(strstr(note, text));
    json_decref(root);
}

static void heads_that_cost_more_or_cannot_be_are_explained(void **state)
{
    struct fixture *fixture = *state;
    char path[TMP_PATH_MAX];

    fixture->ctl.plan.batch = tmp_write(&fixture->tmp, path, "video.jsonl",
                                        "{\"frames\":8,\"height\":16,\"width\":16}\n");
    fixture->ctl.plan.ranks = 4;
    fixture->ctl.plan.split = "heads";
    fixture->ctl.plan.mask = "full";
    expect_note(fixture, "was asked for");
    fixture->ctl.plan.mask = "spatial";
    expect_note(fixture, "layers go by keys");
}

/* Three ranks share eight heads, over three nodes: each computes a third of the pairs. */
static void layers_may_go_by_heads(void **state)
{
    struct fixture *fixture = *state;
    double pairs = 0, bytes = 0;

    fixture->ctl.plan.ranks = fixture->ctl.plan.nodes = 3;
    fixture->ctl.plan.split = "heads";
    assert_strategy(fixture, "hybrid", "heads");
    json_t *root = plan_json(fixture);
    const json_t *ranks = json_object_get(root, "per_rank"), *rank;
    size_t i;
    json_array_foreach(ranks, i, rank)
    {
        pairs += number(rank, "area");
        bytes += number(rank, "bytes_in") - number(rank, "bytes_out");
    }
    json_array_foreach(ranks, i, rank)
    {
        assert_true(fabs(number(rank, "area") - pairs / 3) <= 1);
        assert_true(number(rank, "bytes_in") > 0);
    }
    const json_t *moved = json_object_get(root, "between_nodes");
    assert_true(number(moved, "key_bytes") < 1 && number(moved, "head_bytes") > 0);
    assert_true(fabs(bytes) <= 6); /* each rounded */
    json_decref(root);
    fixture->ctl.plan.split = "ring";
    assert_int_equal(run(fixture), EX_USAGE);
}

/* Only layers with the sequences' own masks can go by heads, and here are none. */
static void without_layers_for_it_nothing_goes_by_heads(void **state)
{
    static const char *const splits[] = {NULL, "heads"};
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    fixture->ctl.plan.model =
        tmp_write(&fixture->tmp, model, "model.json",
                  "{\"layers\": 8, \"masks\": [{\"layers\": 8, \"mask\": \"full\"}]}");
    for (uint32_t i = 0; i < 4; i++) {
        const json_t *strategy;
        size_t s;
        fixture->ctl.plan.ranks = fixture->ctl.plan.nodes = 3 + i % 2; /* of eight heads */
        fixture->ctl.plan.split = splits[i / 2];
        json_t *root = plan_json(fixture);
        json_array_foreach(json_object_get(root, "strategies"), s, strategy)
        {
            const char *pin = json_string_value(json_object_get(strategy, "pin"));
            assert_true(pin == NULL || strcmp(pin, "heads") != 0);
            assert_true(number(strategy, "step_seconds") > 0);
        }
        json_decref(root);
    }
    expect_note(fixture, "layers go by keys");
}

static json_int_t between_nodes(struct fixture *fixture, const char *key)
{
    assert_int_equal(run(fixture), EX_OK);
    json_t *root = json_loads(fixture->text, 0, NULL);
    const json_t *value = json_object_get(json_object_get(root, "between_nodes"), key);
    assert_true(json_is_integer(value));
    const json_int_t ret = json_integer_value(value);
    json_decref(root);
    return ret;
}

/* The last 100 tokens of a document are on the second node, and see 900 on the first. */
static void queries_go_to_their_keys_if_layers_let_them(void **state)
{
    struct fixture *fixture = *state;

    fixture->ctl.plan.batch =
        tmp_write(&fixture->tmp, fixture->batch, "document.jsonl",
                  "{\"tokens\": 1000}\n{\"tokens\": 800, \"mask\": \"full\"}\n");
    fixture->ctl.plan.ranks = fixture->ctl.plan.nodes = 2;
    fixture->ctl.plan.place = "contiguous";
    fixture->ctl.plan.split = "keys";
    assert_int_equal(between_nodes(fixture, "queries"), 0);
    const json_int_t keys = between_nodes(fixture, "key_bytes");
    json_t *root = json_loads(fixture->text, 0, NULL);
    /* Those 100 see what is before them; the full sequence is whole. 900 rows of keys move. */
    assert_int_equal(number(root, "lower_bound_traffic_bytes"), keys / 9);
    json_decref(root);
    fixture->ctl.plan.split = "queries";
    assert_int_equal(between_nodes(fixture, "queries"), 100);
    assert_int_equal(between_nodes(fixture, "key_bytes"), 0);
    assert_int_equal(between_nodes(fixture, "spared_key_bytes"), keys);
    assert_true(between_nodes(fixture, "query_bytes") < keys);
    fixture->ctl.json = false;
    assert_int_equal(run(fixture), EX_OK);
    assert_non_null(strstr(fixture->text, "for 100 queries that go to their keys"));
    assert_non_null(strstr(fixture->text, "lower bounds by keys, whatever the placement: "));
}

/* However the same layers are told, and with what they read of a context. */
static void all_layers_count_between_nodes(void **state)
{
    static const char *const models[] = {
        "{\"layers\":32}",
        "{\"layers\":32, \"masks\":[{\"layers\":31, \"mask\":\"full\"}]}",
        "{\"layers\":32, \"masks\":[{\"layers\":9, \"mask\":\"full\"},"
        "{\"layers\":23, \"mask\":\"full\"}]}",
    };
    const json_int_t row = 32 * 2 * 2 * 8 * 64 * 4; /* keys, values and gradients of 8 heads */
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    fixture->ctl.plan.mask = "full";
    fixture->ctl.plan.ranks = fixture->ctl.plan.nodes = 2;
    fixture->ctl.plan.place = "contiguous";
    for (int context = 0; context <= 300; context += 300) {
        char line[64];
        (void)snprintf(line, sizeof(line), "{\"tokens\": 1000, \"context\": %d}\n", context);
        (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl", line);
        for (size_t i = 0; i < sizeof(models) / sizeof(models[0]); i++) {
            fixture->ctl.plan.model = tmp_write(&fixture->tmp, model, "model.json", models[i]);
            /* Each node reads the other's half of both. */
            assert_int_equal(between_nodes(fixture, "key_bytes"), (1000 + context) * row);
            json_t *root = json_loads(fixture->text, 0, NULL);
            assert_int_equal(number(root, "lower_bound_traffic_bytes"), (1000 + context) * row);
            json_decref(root);
        }
    }
}

/* The frame in the middle is cut: each of two nodes reads ten rows of the other, and half of the
 * context. Two of four layers are temporal: they read no keys, but half of what a node holds
 * changes places in each switch. */
static void temporal_layers_move_no_keys(void **state)
{
    const json_int_t row = 8 * 64 * 4;
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"frames\": 3, \"height\": 2, \"width\": 10, \"context\": 8}\n");
    fixture->ctl.plan.mask = "spatial";
    fixture->ctl.plan.ranks = fixture->ctl.plan.nodes = 2;
    fixture->ctl.plan.place = "contiguous";
    fixture->ctl.plan.split = "keys";
    for (int switches = 0; switches <= 4; switches += 4) {
        char text[64];
        (void)snprintf(text, sizeof(text), "{\"layers\": 4, \"switches\": %d}", switches);
        fixture->ctl.plan.model = tmp_write(&fixture->tmp, model, "model.json", text);
        const json_int_t spatial = switches > 0 ? 2 : 4;
        assert_int_equal(between_nodes(fixture, "key_bytes"), spatial * (20 + 8) * 2 * 2 * row);
        assert_int_equal(between_nodes(fixture, "switch_bytes"), switches * 2 * 30 * row);
    }
    fixture->ctl.json = false;
    assert_int_equal(run(fixture), EX_OK);
    assert_non_null(strstr(fixture->text, "480.0 KiB of hidden state"));
}

/* Over slow links, runs of equal length whose ends are lent are faster than what a search finds
 * that knows of no loans. */
static void queries_that_travel_make_other_placements_better(void **state)
{
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    fixture->ctl.plan.batch = tmp_write(&fixture->tmp, fixture->batch, "documents.jsonl",
                                        "{\"tokens\": 9600}\n{\"tokens\": 4522}\n");
    fixture->ctl.plan.model =
        tmp_write(&fixture->tmp, model, "model.json",
                  "{\"layers\": 24, \"heads\": 16, \"heads_kv\": 16, \"head_dim\": 64, "
                  "\"flops\": 5e10, \"bandwidth\": 1.25e7}");
    fixture->ctl.plan.nodes = 4;
    double steps[3];
    for (int i = 0; i < 3; i++) {
        fixture->ctl.plan.place = i == 0 ? "contiguous" : NULL;
        fixture->ctl.plan.split = i == 1 ? "keys" : NULL;
        json_t *root = plan_json(fixture);
        steps[i] = number(root, "predicted_step_seconds");
        json_decref(root);
    }
    assert_true(steps[2] <= steps[0]);
    assert_true(steps[2] < 0.8 * steps[1]);
}

static json_int_t area_of(const struct fixture *fixture)
{
    json_t *root = json_loads(fixture->text, 0, NULL);
    json_int_t area = 0;

    for (size_t r = 0; r < 4; r++) {
        const json_t *rank = json_array_get(json_object_get(root, "per_rank"), r);
        area += json_integer_value(json_object_get(rank, "area"));
    }
    json_decref(root);
    return area;
}

static void rectangles_may_have_bands(void **state)
{
    struct fixture *fixture = *state;
    static const char *const bad[] = {"[0,4,0,4,0]", "[0,4,0,4,\"full\"]", "[0,4,0,4,0.5,1]",
                                      "[0,4,0,4,0,1,2]", "[0,4,0,4,4,null]"};
    char line[80];

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"tokens\":9,\"mask\":[[0,4,0,4,\"causal\"],[4,9,0,4],[4,9,4,9,-1,0]]}\n"
                    "{\"tokens\":5,\"mask\":[[0,5,0,5,2,null]]}\n");
    assert_int_equal(run(fixture), EX_OK);
    assert_int_equal(area_of(fixture), 10 + 5 * 4 + 9 + 6);
    for (size_t i = 0; i < sizeof(bad) / sizeof(bad[0]); i++) {
        (void)snprintf(line, sizeof(line), "{\"tokens\":4,\"mask\":[%s]}\n", bad[i]);
        (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl", line);
        assert_int_equal(run(fixture), EX_DATAERR);
    }
}

static void masks_may_be_rectangles_and_differ_by_layer(void **state)
{
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"tokens\":9,\"mask\":[[0,3,0,9],[3,9,2,4]]}\n{\"tokens\":5}\n");
    assert_int_equal(run(fixture), EX_OK);
    assert_int_equal(area_of(fixture), 3 * 9 + 6 * 2 + 15);
    fixture->ctl.plan.model =
        tmp_write(&fixture->tmp, model, "model.json",
                  "{\"layers\":8, \"masks\":[{\"layers\":6, \"mask\":\"window:1\"}]}");
    assert_int_equal(run(fixture), EX_OK);
    assert_int_equal(area_of(fixture), 3 * 9 + 6 * 2 + 15 + (2 * 9 - 1) + (2 * 5 - 1));
    static const char *const models[] = {
        "{\"layers\":8, \"masks\":[{\"layers\":9, \"mask\":\"full\"}]}",
        "{\"layers\":8, \"masks\":[{\"mask\":\"full\"}]}",
        "{\"layers\":8, \"masks\":[{\"layers\":1, \"mask\":\"frames\"}]}",
        "{\"layers\":8, \"masks\":[{\"layers\":1}]}",
        "{\"layers\":8, \"masks\":[0, 0, 0]}",
        "{\"layers\":8, \"masks\":\"full\"}",
    };
    for (size_t i = 0; i < sizeof(models) / sizeof(models[0]); i++) {
        (void)tmp_write(&fixture->tmp, model, "model.json", models[i]);
        assert_int_equal(run(fixture), EX_DATAERR);
        assert_string_equal(fixture->error.code, "MODEL");
    }
}

/* Predicted seconds of a step on four nodes, with @place. */
static double step_of(struct fixture *fixture, const char *place)
{
    fixture->ctl.plan.place = place;
    assert_int_equal(run(fixture), EX_OK);
    json_t *root = json_loads(fixture->text, 0, NULL);
    const double seconds = number(root, "predicted_step_seconds");
    json_decref(root);
    return seconds;
}

static void a_slow_link_between_two_nodes_is_avoided(void **state)
{
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"tokens\":20000}\n{\"tokens\":20000}\n");
    fixture->ctl.plan.mask = "full";
    fixture->ctl.plan.nodes = 4;
    fixture->ctl.plan.model =
        tmp_write(&fixture->tmp, model, "model.json", "{\"flops\":1e12, \"bandwidth\":1e9}");
    const double alike = step_of(fixture, NULL);
    (void)tmp_write(
        &fixture->tmp, model, "model.json",
        "{\"flops\":1e12, \"bandwidth\":1e9, \"links\":[{\"nodes\":[0,1], \"bandwidth\":1e7}]}");
    /* Half of a sequence would go that way, but other nodes can share it as well. */
    assert_true(step_of(fixture, "contiguous") > 2 * alike);
    assert_true(step_of(fixture, NULL) < 1.1 * alike);
    (void)tmp_write(
        &fixture->tmp, model, "model.json",
        "{\"flops\":1e12, \"bandwidth\":1e9, \"links\":[{\"nodes\":[0,1], \"latency\":9}]}");
    assert_true(step_of(fixture, "contiguous") > 9);
    static const char *const models[] = {
        "{\"bandwidth\":1e9, \"links\":0}",
        "{\"links\":[]}",
        "{\"bandwidth\":1e9, \"links\":[{\"bandwidth\":1e7}]}",
        "{\"bandwidth\":1e9, \"links\":[{\"nodes\":[1,1]}]}",
        "{\"bandwidth\":1e9, \"links\":[{\"nodes\":[0,4]}]}",
        "{\"bandwidth\":1e9, \"links\":[{\"nodes\":[0,1,2]}]}",
        "{\"bandwidth\":1e9, \"links\":[{\"nodes\":[0,1], \"bandwidth\":0}]}",
        "{\"bandwidth\":1e9, \"links\":[{\"nodes\":[0,1], \"latency\":\"1ms\"}]}",
    };
    for (size_t i = 0; i < sizeof(models) / sizeof(models[0]); i++) {
        (void)tmp_write(&fixture->tmp, model, "model.json", models[i]);
        assert_int_equal(run(fixture), EX_DATAERR);
    }
}

static void slow_ranks_and_small_memories_are_heeded(void **state)
{
    struct fixture *fixture = *state;

    fixture->ctl.plan.speeds = "1,0.5";
    assert_int_equal(run(fixture), EX_OK);
    json_t *root = json_loads(fixture->text, 0, NULL);
    assert_true(number(root, "imbalance") <= 1.07);
    json_decref(root);
    fixture->ctl.plan.memory = "1MiB,2MiB";
    assert_int_equal(run(fixture), EX_DATAERR);
    assert_string_equal(fixture->error.code, "MEMORY");
    /* What it says would fit does. */
    char enough[32];
    double mebibytes;
    assert_int_equal(sscanf(fixture->error.hint, "give each of 4 ranks %lf MiB", &mebibytes), 1);
    (void)snprintf(enough, sizeof(enough), "%.1fMiB", mebibytes);
    fixture->ctl.plan.memory = enough;
    assert_int_equal(run(fixture), EX_OK);
    /* The slow ranks would take 42 MiB if they had it. */
    fixture->ctl.plan.memory = "60MiB,40MiB";
    assert_int_equal(run(fixture), EX_OK);
    root = json_loads(fixture->text, 0, NULL);
    for (size_t r = 0; r < 4; r++) {
        const json_t *rank = json_array_get(json_object_get(root, "per_rank"), r);
        assert_true(number(rank, "memory_bytes") <= (r % 2 == 0 ? 60 : 40) * 1048576.0);
    }
    json_decref(root);
    fixture->ctl.plan.memory = NULL;
}

static void a_size_that_was_hardly_meant_is_doubted(void **state)
{
    static const struct {
        const char *memory;
        const char *cause;
    } rows[] = {{"512", "512 bytes: did you mean 512MiB?"},
                {"1MiB,8192", "8192 bytes: did you mean 8192MiB?"},
                {"1048576", "no plan was found"},
                {"512B", "no plan was found"}};
    struct fixture *fixture = *state;

    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        fixture->ctl.plan.memory = rows[i].memory;
        assert_int_equal(run(fixture), EX_DATAERR);
        assert_non_null(strstr(fixture->error.cause, rows[i].cause));
        assert_non_null(strstr(fixture->error.hint, "give each of 4 ranks"));
    }
    fixture->ctl.plan.memory = "1073741824";
    assert_int_equal(run(fixture), EX_OK);
}

/* On nodes of their own, ranks need not have all that they read of others at once. */
static void keys_come_bit_by_bit_where_memory_is_short(void **state)
{
    struct fixture *fixture = *state;
    char enough[32];
    double mebibytes, most = 0;

    fixture->ctl.plan.nodes = 4;
    fixture->ctl.plan.split = "keys";
    fixture->ctl.plan.place = "zigzag";
    assert_int_equal(run(fixture), EX_OK);
    json_t *root = json_loads(fixture->text, 0, NULL);
    assert_true(json_is_false(json_object_get(root, "keys_apart")));
    for (size_t r = 0; r < 4; r++) {
        const json_t *rank = json_array_get(json_object_get(root, "per_rank"), r);
        most = number(rank, "memory_bytes") > most ? number(rank, "memory_bytes") : most;
    }
    json_decref(root);
    fixture->ctl.plan.memory = "1MiB";
    assert_int_equal(run(fixture), EX_DATAERR);
    assert_int_equal(sscanf(fixture->error.hint, "give each of 4 ranks %lf MiB", &mebibytes), 1);
    assert_true(mebibytes * 1048576 < 0.9 * most);
    (void)snprintf(enough, sizeof(enough), "%.1fMiB", mebibytes);
    fixture->ctl.plan.memory = enough;
    assert_int_equal(run(fixture), EX_OK);
    root = json_loads(fixture->text, 0, NULL);
    assert_true(json_is_true(json_object_get(root, "keys_apart")));
    for (size_t r = 0; r < 4; r++) {
        const json_t *rank = json_array_get(json_object_get(root, "per_rank"), r);
        assert_true(number(rank, "memory_bytes") <= mebibytes * 1048576);
    }
    json_decref(root);
    fixture->ctl.plan.memory = NULL;
    fixture->ctl.plan.nodes = 0;
}

/* What a plan takes: seconds, and the memory of the rank that has the most. */
static double seconds_and_memory(struct fixture *fixture, double *ret_memory)
{
    json_t *root = plan_json(fixture);
    const double seconds = number(root, "predicted_step_seconds");
    const json_t *rank;
    size_t r;

    *ret_memory = 0;
    json_array_foreach(json_object_get(root, "per_rank"), r, rank)
    {
        *ret_memory = fmax(*ret_memory, number(rank, "memory_bytes"));
    }
    json_decref(root);
    return seconds;
}

/* Open-Sora 2.0 on one node. In units of a layer's K and V in bf16, the daemon needs 2 for K/V and
 * 8 for dK/dV if layers are transient, and 2 x 57 and 16 if they are kept in f32. */
static void transient_layers_take_the_memory_of_two(void **state)
{
    static const char *const options[] = {"\"element_bytes\": 2, \"transient\": true",
                                          "\"transient\": false"};
    const double unit = 76544.0 * 24 * 128 * 2 * 2, units[] = {2 + 8, 2 * 57 + 16};
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX], text[128];
    double memory;

    tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
              "{\"tokens\": 76544, \"mask\": \"full\"}\n");
    fixture->ctl.plan.nodes = 1;
    fixture->ctl.plan.split = "keys";
    for (int i = 0; i < 2; i++) {
        snprintf(text, sizeof(text), "{\"layers\": 57, \"heads\": 24, \"head_dim\": 128, %s}",
                 options[i]);
        fixture->ctl.plan.model = tmp_write(&fixture->tmp, model, "model.json", text);
        (void)seconds_and_memory(fixture, &memory);
        assert_true(fabs(4 * memory / unit / units[i] - 1) < 0.01);
    }
    fixture->ctl.plan.model = tmp_write(&fixture->tmp, model, "model.json", "{\"transient\": 1}");
    assert_int_equal(run(fixture), EX_DATAERR);
}

/* There is time enough to send keys from node to node, and no need. */
static void of_steps_as_short_the_one_is_taken_that_sends_nothing(void **state)
{
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX], text[24 * 32];
    int length = 0;

    for (int i = 0; i < 24; i++) {
        length += snprintf(text + length, sizeof(text) - (size_t)length, "{\"tokens\": %d}\n",
                           3000 + i * 157);
    }
    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl", text);
    fixture->ctl.plan.model = tmp_write(&fixture->tmp, model, "model.json",
                                        "{\"layers\": 28, \"heads\": 24, \"head_dim\": 128, "
                                        "\"flops\": 3e14, \"bandwidth\": 1.2e12}");
    fixture->ctl.plan.mask = "full";
    fixture->ctl.plan.ranks = 16;
    fixture->ctl.plan.nodes = 2;
    json_t *root = plan_json(fixture);
    assert_true(number(root, "predicted_step_seconds") <
                1.002 * number(root, "lower_bound_seconds"));
    assert_true(number(json_object_get(root, "between_nodes"), "key_bytes") == 0);
    json_decref(root);
}

/* Each rank on a node of its own: keys are best spared by leaving most on few of them. */
static void layers_by_heads_have_tokens_on_all_ranks(void **state)
{
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl", "{\"tokens\": 7030}\n");
    fixture->ctl.plan.model = tmp_write(&fixture->tmp, model, "model.json",
                                        "{\"layers\": 4, \"heads\": 16, \"head_dim\": 64, "
                                        "\"flops\": 1e12, \"bandwidth\": 1.25e8}");
    fixture->ctl.plan.mask = "full";
    fixture->ctl.plan.ranks = fixture->ctl.plan.nodes = 8;
    json_t *root = plan_json(fixture);
    assert_string_equal(json_string_value(json_object_get(root, "strategy")), "ulysses");
    assert_true(number(root, "token_imbalance") < 1.01);
    json_decref(root);
}

/* The planner's own choice takes no longer than what may be asked for, with any memory that does
 * for that. Some batches have layers of cross-attention, which even out what others leave uneven.
 */
static void what_is_asked_for_is_no_faster(void **state)
{
    static const char *const places[] = {"contiguous", "zigzag", "groups-of-4", "whole"};
    static const char *const splits[] = {"keys", "queries", "heads"};
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX], text[160], context[32] = "";

    fixture->ctl.plan.model = tmp_write(&fixture->tmp, model, "model.json",
                                        "{\"layers\": 24, \"heads\": 16, \"head_dim\": 64, "
                                        "\"flops\": 1e13, \"bandwidth\": 1.25e8}");
    for (uint32_t i = 0; i < 36; i++) {
        const uint32_t ranks = 2 + i % 7;
        double needs, unused;
        if (i % 5 == 0) {
            (void)snprintf(context, sizeof(context), ", \"context\": %u", 1 + 7919 * i % 9000);
        }
        (void)snprintf(text, sizeof(text), "{\"tokens\": %u}\n{\"tokens\": %u%s}\n",
                       20000 + 7919 * i % 30000, 1 + 104729 * i % 20000, i % 5 == 0 ? context : "");
        (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl", text);
        fixture->ctl.plan.ranks = ranks;
        fixture->ctl.plan.nodes = 1 + i % ranks;
        fixture->ctl.plan.place = places[i % 4];
        fixture->ctl.plan.split = splits[i % 3];
        const double asked = seconds_and_memory(fixture, &needs);
        fixture->ctl.plan.place = fixture->ctl.plan.split = NULL;
        const double free = seconds_and_memory(fixture, &unused);
        (void)snprintf(text, sizeof(text), "%.0fKiB", ceil(needs / 1024));
        fixture->ctl.plan.memory = text;
        const double within = seconds_and_memory(fixture, &unused);
        fixture->ctl.plan.memory = NULL;
        if (free > 1.05 * asked || within > 1.1 * asked) {
            fail_msg("%u: %s by %s take %g s; the planner's choice %g s, and %g s within %s", i,
                     places[i % 4], splits[i % 3], asked, free, within, text);
        }
    }
}

static bool fits_into(struct fixture *fixture, double bytes)
{
    char memory[32];

    (void)snprintf(memory, sizeof(memory), "%.0fKiB", ceil(bytes / 1024));
    fixture->ctl.plan.memory = memory;
    const int status = run(fixture);
    fixture->ctl.plan.memory = NULL;
    assert_true(status == EX_OK || status == EX_DATAERR);
    return status == EX_OK;
}

/* Other plans, and other ways for layers, are tried as memory grows short. */
static void more_memory_never_refuses(void **state)
{
    static const char *const masks[] = {"causal", "full", "window:500"};
    struct fixture *fixture = *state;
    char text[128];

    for (uint32_t i = 0; i < 18; i++) {
        double most = 0;
        size_t r;
        const json_t *rank;
        (void)snprintf(text, sizeof(text), "{\"tokens\": %u}\n{\"tokens\": %u}\n",
                       1000 + 7919 * i % 20000, 1 + 104729 * i % 9000);
        (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl", text);
        fixture->ctl.plan.mask = masks[i % 3];
        fixture->ctl.plan.ranks = 2 + i % 7;
        fixture->ctl.plan.nodes = 1 + i / 3 % fixture->ctl.plan.ranks;
        json_t *root = plan_json(fixture);
        json_array_foreach(json_object_get(root, "per_rank"), r, rank)
        {
            most = fmax(most, number(rank, "memory_bytes"));
        }
        json_decref(root);
        bool did_fit = false;
        for (double part = 0.3; part <= 1; part += 0.07) {
            const bool fits = fits_into(fixture, part * most);
            if (did_fit && !fits) {
                fail_msg("%u: less than %g of the memory do, and that does not", i, part);
            }
            did_fit = fits;
        }
        assert_true(fits_into(fixture, most));
    }
}

/* Nothing else would do: what it reads of others does not fit into a small rank's memory. */
static void a_rank_without_memory_holds_nothing(void **state)
{
    struct fixture *fixture = *state;

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl", "{\"tokens\": 10000}\n");
    fixture->ctl.plan.ranks = 2;
    fixture->ctl.plan.memory = "1GiB,1MiB";
    json_t *root = plan_json(fixture);
    const json_t *small = json_array_get(json_object_get(root, "per_rank"), 1);
    assert_true(number(small, "tokens") == 0);
    json_decref(root);
}

/* Every token attends to all context of its sequence, wherever that is held. */
static void a_replicated_context_is_not_read_from_others(void **state)
{
    struct fixture *fixture = *state;
    double ratio[2];

    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"tokens\":4000,\"context\":500,\"mask\":\"window:0\"}\n");
    for (int replicated = 0; replicated <= 1; replicated++) {
        fixture->ctl.plan.replicated = replicated != 0;
        assert_int_equal(run(fixture), EX_OK);
        assert_int_equal(area_of(fixture), 4000 + 4000 * 500);
        json_t *root = json_loads(fixture->text, 0, NULL);
        ratio[replicated] = number(root, "remote_kv_ratio");
        json_decref(root);
    }
    assert_true(ratio[0] > 0 && !(ratio[1] > 0));
}

static void pictures_are_written(void **state)
{
    static const struct {
        const char *name;
        const char *begin;
    } rows[] = {{"x.png", "\x89PNG"}, {"x.svg", "<svg "}};
    struct fixture *fixture = *state;
    char path[TMP_PATH_MAX];

    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        fixture->ctl.plan.image = tmp_file(&fixture->tmp, path, rows[i].name);
        assert_int_equal(run(fixture), EX_OK);
        char *text = tmp_read(path);
        assert_non_null(text);
        assert_memory_equal(text, rows[i].begin, strlen(rows[i].begin));
        assert_true(i == 0 || strstr(text, ">3</text>")); /* the last rank's colour */
        free(text);
    }
    fixture->ctl.plan.image = "x.gif";
    assert_int_equal(run(fixture), EX_USAGE);
}

static void the_map_shows_every_rank(void **state)
{
    struct fixture *fixture = *state;

    fixture->ctl.json = false;
    fixture->ctl.ascii = true;
    assert_int_equal(run(fixture), EX_OK);
    const char *map = strstr(fixture->text, "queries downwards");
    assert_non_null(map);
    for (const char *rank = "0123"; *rank; rank++) {
        assert_non_null(strchr(map, *rank));
    }
    assert_non_null(strstr(fixture->text, "data parallelism"));
}

static void what_is_no_batch_is_refused_by_line(void **state)
{
    static const char *const lines[] = {
        "[7]",
        "{\"tokens\":0}",
        "{\"tokens\":-1}",
        "{\"tokens\":1.5}",
        "{\"tokens\":5,\"mask\":\"diagonal\"}",
        "{\"tokens\":5,\"mask\":\"window:-1\"}",
        "{\"tokens\":5,\"mask\":7}",
        "{\"tokens\":5,\"mask\":[]}",
        "{\"tokens\":5,\"mask\":[[0,5,0]]}",
        "{\"tokens\":5,\"mask\":[[0,5,3,3]]}",
        "{\"tokens\":5,\"mask\":[0,5,0,5]}",
        "{\"tokens\":5,\"mask\":\"frames\"}",
        "{\"frames\":2,\"height\":2,\"width\":2,\"text\":1,\"mask\":\"spatial\"}",
        "{\"tokens\":5,\"mask\":\"blocks:0\"}",
        "{\"tokens\":5,\"mask\":\"prefix:1,2\"}",
        "{\"frames\":268435456,\"height\":268435456,\"width\":268435456}",
        "{\"tokens\":5,\"frames\":2}",
        "{\"tokens\":5,\"text\":2}",
        "{\"tokens\":5",
    };
    struct fixture *fixture = *state;
    char text[256];

    for (size_t i = 0; i < sizeof(lines) / sizeof(lines[0]); i++) {
        (void)snprintf(text, sizeof(text), "{\"tokens\":1}\n%s\n", lines[i]);
        (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl", text);
        assert_int_equal(run(fixture), EX_DATAERR);
        assert_non_null(strstr(fixture->error.message, "line 2 of"));
    }
    fixture->ctl.plan.mask = "diagonal";
    assert_int_equal(run(fixture), EX_USAGE);
    fixture->ctl.plan.batch = NULL;
    assert_int_equal(run(fixture), EX_USAGE);
}

static void a_missing_file_has_a_status_of_its_own(void **state)
{
    struct fixture *fixture = *state;
    char missing[TMP_PATH_MAX];

    fixture->ctl.plan.model = tmp_file(&fixture->tmp, missing, "missing.json");
    assert_int_equal(run(fixture), EX_NOINPUT);
    assert_non_null(strstr(fixture->error.message, "missing.json: No such file"));
    fixture->ctl.plan.batch = missing;
    assert_int_equal(run(fixture), EX_NOINPUT);
    assert_non_null(strstr(fixture->error.message, "missing.json: No such file"));
}

/* Spatial layers attend to it by cross-attention. */
static void text_beside_spatial_frames_is_sent_to_the_context(void **state)
{
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    fixture->ctl.plan.mask = "spatial";
    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"frames\":2,\"height\":2,\"width\":2,\"text\":3}\n");
    assert_int_equal(run(fixture), EX_DATAERR);
    assert_non_null(strstr(fixture->error.cause, "give the text as \"context\""));
    fixture->ctl.plan.mask = "full";
    fixture->ctl.plan.model =
        tmp_write(&fixture->tmp, model, "model.json",
                  "{\"layers\":2, \"masks\":[{\"layers\":1, \"mask\":\"spatial\"}]}");
    assert_int_equal(run(fixture), EX_DATAERR);
    assert_non_null(strstr(fixture->error.cause, "give the text as \"context\""));
    fixture->ctl.plan.mask = "spatial";
    (void)tmp_write(&fixture->tmp, fixture->batch, "batch.jsonl",
                    "{\"frames\":2,\"height\":2,\"width\":2,\"context\":3}\n");
    assert_int_equal(run(fixture), EX_OK);
}

/* What is known with a model of this text; NULL: without one. */
static void know(struct fixture *fixture, const char *text, struct plan_known *ret)
{
    static struct plan_batch batch;
    char model[TMP_PATH_MAX];

    fixture->ctl.plan.model = text ? tmp_write(&fixture->tmp, model, "model.json", text) : NULL;
    assert_int_equal(plan_known_read(ret, &fixture->ctl, &batch, &fixture->error), EX_OK);
    fixture->ctl.plan.model = NULL;
}

/* To say a number of the table is to say nothing. */
static void the_manual_has_the_defaults_of_a_model(void **state)
{
    static struct plan_known usual, said;
    struct fixture *fixture = *state;
    char *manual = tmp_read(SOURCE_FOLDER "/deploy/man/seqctl.1");
    char key[32], value[32], text[80];
    int numbers = 0;

    assert_non_null(manual);
    know(fixture, NULL, &said);
    know(fixture, "{}", &usual);
    assert_memory_equal(&said.model, &usual.model, sizeof(usual.model));
    for (const char *at = manual; (at = strstr(at, "\n.It Cm ")); at++) {
        char *end = value;
        if (sscanf(at, "\n.It Cm %31s Ta %31s Ta", key, value) == 2) {
            (void)strtod(value, &end);
        }
        if (end != value && *end == '\0') {
            (void)snprintf(text, sizeof(text), "{\"%s\": %s}", key, value);
            know(fixture, text, &said);
            said.has_flops = false; /* which only says that the speed was given */
            if (memcmp(&said, &usual, sizeof(usual)) != 0) {
                fail_msg("%s is not %s by default", key, value);
            }
            numbers++;
        }
    }
    assert_int_equal(numbers, 9);
    free(manual);
}

static void help_and_manual_have_every_key_of_a_model(void **state)
{
    char *manual = tmp_read(SOURCE_FOLDER "/deploy/man/seqctl.1");
    char key[32], item[64];

    (void)state;
    assert_non_null(manual);
    for (int i = 0; i < PLAN_MODEL_KEYS; i++) {
        assert_int_equal(sscanf(plan_model_keys[i].names, "%31s", key), 1);
        if (!strstr(command_find("plan")->detail, key)) {
            fail_msg("seqctl plan --help says nothing of a model's \"%s\"", key);
        }
        (void)snprintf(item, sizeof(item), "\n.It Cm %s Ta ", key);
        if (!strstr(manual, item)) {
            fail_msg("seqctl(1) has no default of a model's \"%s\"", key);
        }
    }
    free(manual);
}

/* And not of what the planner makes of it. */
static void refusals_speak_of_what_was_typed(void **state)
{
    struct fixture *fixture = *state;
    char model[TMP_PATH_MAX];

    fixture->ctl.plan.ranks = 100;
    fixture->ctl.plan.nodes = 1;
    assert_int_equal(run(fixture), EX_USAGE);
    assert_string_equal(fixture->error.message, "--nodes cannot be 1");
    assert_string_equal(fixture->error.cause, "there are 100 ranks, and a node has at most 64");
    fixture->ctl.plan.nodes = 2;
    assert_int_equal(run(fixture), EX_OK);
    fixture->ctl.plan.nodes = 101;
    assert_int_equal(run(fixture), EX_USAGE);
    assert_non_null(strstr(fixture->error.cause, "each node has at least one"));
    fixture->ctl.plan.nodes = 0;
    fixture->ctl.plan.model = tmp_write(&fixture->tmp, model, "model.json", "{\"flops\":0}");
    assert_int_equal(run(fixture), EX_DATAERR);
    assert_string_equal(fixture->error.cause, "its flops are not positive");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(the_answer_has_the_figures, set_up, tear_down),
        cmocka_unit_test_setup_teardown(ranks_hold_what_is_said, set_up, tear_down),
        cmocka_unit_test_setup_teardown(wide_tables_have_all_that_a_rank_holds, set_up, tear_down),
        cmocka_unit_test_setup_teardown(csv_is_of_plain_numbers, set_up, tear_down),
        cmocka_unit_test_setup_teardown(batches_of_real_lengths_are_even_and_read_little, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(sequences_have_masks_of_their_own, set_up, tear_down),
        cmocka_unit_test_setup_teardown(what_is_asked_for_is_the_strategy, set_up, tear_down),
        cmocka_unit_test_setup_teardown(heads_that_cost_more_or_cannot_be_are_explained, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(layers_may_go_by_heads, set_up, tear_down),
        cmocka_unit_test_setup_teardown(without_layers_for_it_nothing_goes_by_heads, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(what_is_asked_for_is_no_faster, set_up, tear_down),
        cmocka_unit_test_setup_teardown(queries_that_travel_make_other_placements_better, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(queries_go_to_their_keys_if_layers_let_them, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(all_layers_count_between_nodes, set_up, tear_down),
        cmocka_unit_test_setup_teardown(temporal_layers_move_no_keys, set_up, tear_down),
        cmocka_unit_test_setup_teardown(rectangles_may_have_bands, set_up, tear_down),
        cmocka_unit_test_setup_teardown(masks_may_be_rectangles_and_differ_by_layer, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(a_slow_link_between_two_nodes_is_avoided, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(slow_ranks_and_small_memories_are_heeded, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(more_memory_never_refuses, set_up, tear_down),
        cmocka_unit_test_setup_teardown(of_steps_as_short_the_one_is_taken_that_sends_nothing,
                                        set_up, tear_down),
        cmocka_unit_test_setup_teardown(transient_layers_take_the_memory_of_two, set_up, tear_down),
        cmocka_unit_test_setup_teardown(layers_by_heads_have_tokens_on_all_ranks, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(a_rank_without_memory_holds_nothing, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_size_that_was_hardly_meant_is_doubted, set_up, tear_down),
        cmocka_unit_test_setup_teardown(keys_come_bit_by_bit_where_memory_is_short, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(a_replicated_context_is_not_read_from_others, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(pictures_are_written, set_up, tear_down),
        cmocka_unit_test_setup_teardown(the_map_shows_every_rank, set_up, tear_down),
        cmocka_unit_test_setup_teardown(what_is_no_batch_is_refused_by_line, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_missing_file_has_a_status_of_its_own, set_up, tear_down),
        cmocka_unit_test_setup_teardown(the_manual_has_the_defaults_of_a_model, set_up, tear_down),
        cmocka_unit_test_setup_teardown(help_and_manual_have_every_key_of_a_model, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(refusals_speak_of_what_was_typed, set_up, tear_down),
        cmocka_unit_test_setup_teardown(text_beside_spatial_frames_is_sent_to_the_context, set_up,
                                        tear_down),
    };

    cmocka_set_test_filter(getenv("SEQSYNC_TEST_FILTER"));
    return cmocka_run_group_tests(tests, NULL, NULL);
}
