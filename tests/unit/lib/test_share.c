/* How heads are dealt over ranks: on random batches, ranks, nodes and numbers of heads, against
 * what a naive look at each pair of query and key says. */
#include "client/lib/share.h"
#include "daemon/plan/cost/heads.h"
#include "tests/unit/plan/test_plan_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#define HEADS_MAX 9
#define SEEDS 400

/* Global tokens of a small batch: of which sequence, and where it begins. */
struct token {
    const struct seqsync_sequence *sequence;
    int64_t offset;
};

struct dealt {
    struct fixture *fixture;
    struct token *tokens;
    int64_t total;
    struct seqsync_cut cuts[SEQSYNC_RANKS_MAX + 1];
    struct seqsync__share *share;
    struct seqsync_heads heads;
};

static bool sees(const struct dealt *dealt, int64_t q, int64_t k)
{
    const struct seqsync_sequence *sequence = dealt->tokens[q].sequence;
    const int64_t offset = dealt->tokens[q].offset, at = q - offset, key = k - offset;

    if (dealt->tokens[k].sequence != sequence) {
        return false;
    }
    switch (sequence->mask) {
    case SEQSYNC_MASK_CAUSAL:
        return key <= at;
    case SEQSYNC_MASK_WINDOW:
        return key >= at - sequence->window_left && key <= at + sequence->window_right;
    case SEQSYNC_MASK_BLOCKS: {
        const int64_t prefix = sequence->prefix_tokens, size = sequence->block_tokens;
        const int64_t block = at < prefix ? 0 : 1 + (at - prefix) / size;
        return key < prefix + block * size;
    }
    default:
        return true;
    }
}

static void dealt_init(struct dealt *dealt, struct fixture *fixture, int32_t heads,
                       int32_t heads_kv)
{
    int64_t n = 0;

    memset(dealt, 0, sizeof(*dealt));
    fixture_plan(fixture);
    dealt->fixture = fixture;
    dealt->heads = (struct seqsync_heads){heads, heads_kv};
    dealt->total = fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].total;
    dealt->tokens = calloc((size_t)dealt->total, sizeof(*dealt->tokens));
    assert_non_null(dealt->tokens);
    for (uint32_t s = 0; s < fixture->batch.sequence_count; s++) {
        const int64_t offset = n;
        for (int64_t t = 0; t < fixture->sequences[s].tokens; t++) {
            dealt->tokens[n++] = (struct token){&fixture->sequences[s], offset};
        }
    }
    heads_cut(fixture->plan, dealt->cuts);
    dealt->share =
        seqsync__share_new(&(struct seqsync__deal){.heads = dealt->heads,
                                                   .ranks = (int32_t)fixture->input.rank_count,
                                                   .nodes = fixture->rank_nodes,
                                                   .cuts = dealt->cuts});
    assert_non_null(dealt->share);
}

static void dealt_deinit(struct dealt *dealt)
{
    seqsync__share_free(dealt->share);
    free(dealt->tokens);
    fixture_free(dealt->fixture);
}

/* Adds @amount to [head][token] of all that the runs of @rank have, which are in a row. */
static void mark(const struct dealt *dealt, const struct seqsync__runs *runs, uint32_t rank,
                 int64_t amount, int64_t *marks)
{
    int64_t row = 0;

    for (uint32_t i = runs->first[rank]; i < runs->first[rank + 1]; i++) {
        const struct seqsync_head_run *run = &runs->items[i];
        assert_int_equal(run->row, row);
        assert_true(run->count > 0 && run->first >= 0 && run->first + run->count <= dealt->total);
        for (int64_t t = run->first; t < run->first + run->count; t++) {
            marks[run->head * dealt->total + t] += amount;
        }
        row += run->count;
    }
}

static int64_t row_area(const struct dealt *dealt, int64_t q)
{
    int64_t area = 0;

    for (int64_t k = 0; k < dealt->total; k++) {
        area += sees(dealt, q, k);
    }
    return area;
}

/* Query heads are covered once, by ranks in order, each with as much work as the others but for
 * less than a query. */
static void expect_queries(const struct dealt *dealt, uint64_t seed)
{
    const int64_t ranks = dealt->fixture->input.rank_count, heads = dealt->heads.heads;
    int64_t marks[HEADS_MAX * 200] = {0}, pairs = 0, largest = 0;

    for (int64_t q = 0; q < dealt->total; q++) {
        const int64_t area = row_area(dealt, q);
        pairs += area;
        largest = area > largest ? area : largest;
    }
    for (uint32_t rank = 0; rank < ranks; rank++) {
        const struct seqsync__runs *runs = &dealt->share->queries;
        int64_t work = 0;
        mark(dealt, runs, rank, 1, marks);
        for (uint32_t i = runs->first[rank]; i < runs->first[rank + 1]; i++) {
            for (int64_t t = 0; t < runs->items[i].count; t++) {
                work += row_area(dealt, runs->items[i].first + t);
            }
        }
        if (llabs(work * ranks - heads * pairs) > ranks * (largest + 1)) {
            fail_msg("seed %llu: rank %u has %lld pairs of %lld in %lld heads",
                     (unsigned long long)seed, rank, (long long)work, (long long)pairs,
                     (long long)heads);
        }
    }
    for (int64_t i = 0; i < heads * dealt->total; i++) {
        assert_int_equal(marks[i], 1);
    }
}

/* A rank has the keys that its queries see in the head that they read, each once, and no others. */
static void expect_keys(const struct dealt *dealt, uint32_t rank)
{
    const struct seqsync__runs *queries = &dealt->share->queries;
    int64_t marks[HEADS_MAX * 200] = {0}, seen[HEADS_MAX * 200] = {0};

    mark(dealt, &dealt->share->keys, rank, 1, marks);
    for (uint32_t i = queries->first[rank]; i < queries->first[rank + 1]; i++) {
        const struct seqsync_head_run *run = &queries->items[i];
        const int64_t kv = (int64_t)run->head * dealt->heads.heads_kv / dealt->heads.heads;
        for (int64_t q = run->first; q < run->first + run->count; q++) {
            for (int64_t k = 0; k < dealt->total; k++) {
                seen[kv * dealt->total + k] |= sees(dealt, q, k);
            }
        }
    }
    assert_memory_equal(marks, seen, sizeof(marks));
}

/* What a node's ranks carry is what they read, each key once; and if nobody hands anything on, each
 * carries what it reads itself. */
static void expect_carriers(const struct dealt *dealt, uint32_t node)
{
    int64_t carried[HEADS_MAX * 200] = {0}, read[HEADS_MAX * 200] = {0};

    for (uint32_t rank = 0; rank < dealt->fixture->input.rank_count; rank++) {
        if (dealt->fixture->rank_nodes[rank] != node) {
            continue;
        }
        mark(dealt, &dealt->share->carried, rank, 1, carried);
        mark(dealt, &dealt->share->keys, rank, 1, read);
        if (!dealt->share->hands_on[node]) {
            const struct seqsync__runs *a = &dealt->share->carried, *b = &dealt->share->keys;
            const uint32_t count = a->first[rank + 1] - a->first[rank];
            assert_int_equal(count, b->first[rank + 1] - b->first[rank]);
            assert_memory_equal(a->items + a->first[rank], b->items + b->first[rank],
                                count * sizeof(*a->items));
        }
    }
    for (int64_t i = 0; i < dealt->heads.heads_kv * dealt->total; i++) {
        assert_int_equal(carried[i], read[i] > 0);
    }
}

/* ---- memory ---- */

static int64_t larger(int64_t a, int64_t b)
{
    return a > b ? a : b;
}

/* Rows of one head that both have. */
static int64_t common_rows(const struct seqsync__runs *a, uint32_t a_rank,
                           const struct seqsync__runs *b, uint32_t b_rank)
{
    int64_t rows = 0;

    for (uint32_t i = a->first[a_rank]; i < a->first[a_rank + 1]; i++) {
        for (uint32_t k = b->first[b_rank]; k < b->first[b_rank + 1]; k++) {
            const struct seqsync_head_run *x = &a->items[i], *y = &b->items[k];
            const int64_t x_end = x->first + x->count, y_end = y->first + y->count;
            const int64_t end = x_end < y_end ? x_end : y_end;
            rows += x->head == y->head ? larger(0, end - larger(x->first, y->first)) : 0;
        }
    }
    return rows;
}

/* Elements in the largest message that a rank gives to all or gets: its tokens, what it found of
 * its heads, keys for its node's ranks, or dO with two more numbers a row. */
static int64_t elements_given(const struct dealt *dealt, uint32_t rank, int64_t dim)
{
    const struct seqsync__runs *carried = &dealt->share->carried, *keys = &dealt->share->keys;
    const struct seqsync__runs *queries = &dealt->share->queries;
    int64_t count, by_tokens = 0, passed = 0;
    int64_t *tokens = fixture_shard(dealt->fixture, SEQSYNC_SPACE_TOKENS, rank, &count);

    by_tokens = count * dealt->heads.heads;
    for (uint32_t i = 0; i < carried->count; i++) {
        const struct seqsync_head_run *run = &carried->items[i];
        for (int64_t t = 0; t < count; t++) {
            by_tokens += tokens[t] >= run->first && tokens[t] < run->first + run->count ? 2 : 0;
        }
    }
    free(tokens);
    for (uint32_t mate = 0; mate < dealt->fixture->input.rank_count; mate++) {
        const bool is_near = dealt->fixture->rank_nodes[mate] == dealt->fixture->rank_nodes[rank];
        passed += is_near ? 2 * common_rows(carried, rank, keys, mate) : 0;
    }
    const int64_t by_heads =
        common_rows(queries, rank, queries, rank) + 2 * common_rows(carried, rank, carried, rank);
    const int64_t rows = larger(larger(by_tokens, by_heads),
                                larger(passed, 2 * common_rows(keys, rank, keys, rank)));
    const int64_t d_o =
        larger(count * dealt->heads.heads, common_rows(queries, rank, queries, rank));
    return larger(rows * dim, d_o * (dim + 2));
}

/* What daemons leave room for is what ranks ask for, to the row. */
static void expect_buffers(const struct dealt *dealt, uint64_t seed)
{
    const struct plan_model model = {.heads = (uint32_t)dealt->heads.heads,
                                     .heads_kv = (uint32_t)dealt->heads.heads_kv,
                                     .head_dim = 16,
                                     .element_bytes = 1};
    struct heads_memory memory[SEQSYNC_RANKS_MAX];

    heads_memory(dealt->fixture->plan, &model, memory);
    for (uint32_t rank = 0; rank < dealt->fixture->input.rank_count; rank++) {
        /* As much comes back. */
        const double wanted = 2 * (double)elements_given(dealt, rank, model.head_dim);
        if (memory[rank].handed != wanted) {
            fail_msg("seed %llu: rank %u has %g elements in buffers, not %g",
                     (unsigned long long)seed, rank, wanted, memory[rank].handed);
        }
    }
}

static void heads_are_dealt_evenly_and_once(void **state)
{
    uint32_t dealt_count = 0;

    (void)state;
    for (uint64_t seed = 1; seed <= SEEDS; seed++) {
        struct fixture *fixture = fixture_random(seed);
        uint64_t numbers = seed;
        const int32_t heads = 1 + (int32_t)(fixture_random_u64(&numbers) % HEADS_MAX);
        const int32_t heads_kv = 1 + (int32_t)(fixture_random_u64(&numbers) % (uint32_t)heads);
        struct dealt dealt;
        fixture_plan(fixture);
        if (!heads_can(fixture->plan)) {
            fixture_free(fixture); /* goes by keys */
            continue;
        }
        dealt_init(&dealt, fixture, heads, heads_kv);
        assert_true(dealt.total <= 200);
        expect_queries(&dealt, seed);
        for (uint32_t rank = 0; rank < fixture->input.rank_count; rank++) {
            expect_keys(&dealt, rank);
        }
        for (uint32_t node = 0; node < fixture->input.node_count; node++) {
            expect_carriers(&dealt, node);
        }
        if (fixture->input.node_count > 1) { /* or nobody carries anything for others */
            expect_buffers(&dealt, seed);
        }
        dealt_deinit(&dealt);
        dealt_count++;
    }
    assert_true(dealt_count > SEEDS / 4);
}

/* Two nodes of three ranks and four heads: two heads for each node, and a third of both for each
 * rank. */
static void nodes_have_heads_and_their_ranks_share_them(void **state)
{
    struct fixture *fixture = fixture_new(6, 2);
    struct dealt dealt;

    (void)state;
    fixture_add(fixture, 90);
    dealt_init(&dealt, fixture, 4, 4);
    for (uint32_t rank = 0; rank < 6; rank++) {
        const struct seqsync__runs *queries = &dealt.share->queries;
        int64_t rows = 0;
        for (uint32_t i = queries->first[rank]; i < queries->first[rank + 1]; i++) {
            assert_int_equal(queries->items[i].head / 2, rank / 3);
            rows += queries->items[i].count;
        }
        assert_int_equal(rows, 60);
    }
    assert_true(dealt.share->hands_on[0] && dealt.share->hands_on[1]);
    dealt_deinit(&dealt);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(heads_are_dealt_evenly_and_once),
        cmocka_unit_test(nodes_have_heads_and_their_ranks_share_them),
    };

    cmocka_set_test_filter(getenv("SEQSYNC_TEST_FILTER"));
    return cmocka_run_group_tests(tests, NULL, NULL);
}
