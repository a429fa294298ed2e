#include "proto/arena.h"
#include "proto/wire.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

static struct seqsync_exchange_shape exchanges[SEQSYNC_EXCHANGES_MAX];
static struct seqsync_bucket_shape buckets[SEQSYNC_BUCKETS_MAX];
static size_t rank_planes[2 * SEQSYNC_EXCHANGES_MAX], inbox_planes[2 * SEQSYNC_EXCHANGES_MAX];
static char why[ARENA_WHY_MAX];

/* Places that a layout took, to be checked against each other. */
struct places {
    struct {
        size_t begin, bytes;
    } list[4 * SEQSYNC_EXCHANGES_MAX + 8 + 4 * SEQSYNC_LOCAL_RANKS_MAX];
    uint32_t count;
};

static void place(struct places *places, size_t begin, size_t bytes)
{
    places->list[places->count].begin = begin;
    places->list[places->count++].bytes = bytes;
}

/* Aligned, inside the segment, and none overlaps another. */
static void expect_disjoint(const struct places *places, size_t segment_bytes)
{
    assert_int_equal(segment_bytes % ARENA_PAGE, 0);
    assert_true(segment_bytes >= ARENA_PAGE);
    for (uint32_t i = 0; i < places->count; i++) {
        const size_t begin = places->list[i].begin, end = begin + places->list[i].bytes;
        assert_int_equal(begin % ARENA_ALIGN, 0);
        assert_true(end <= segment_bytes);
        for (uint32_t j = 0; j < i; j++) {
            const size_t other = places->list[j].begin, bytes = places->list[j].bytes;
            assert_true(places->list[i].bytes == 0 || bytes == 0 || end <= other ||
                        other + bytes <= begin);
        }
    }
}

static struct arena_schema schema_of(uint32_t exchange_count, uint32_t bucket_count,
                                     uint32_t world_size, uint32_t local_count)
{
    for (uint32_t e = 0; e < exchange_count; e++) {
        exchanges[e] = (struct seqsync_exchange_shape){.space = e % SEQSYNC_SPACES_N,
                                                       .heads_kv = 1 + (int32_t)e % 3,
                                                       .head_dim = 5,
                                                       .forward_only = e % 4 == 3};
    }
    for (uint32_t b = 0; b < bucket_count; b++) {
        buckets[b] = (struct seqsync_bucket_shape){.elements = 1 + 37 * b, .role = SEQSYNC_PARTIAL};
    }
    return (struct arena_schema){.exchanges = exchanges,
                                 .buckets = buckets,
                                 .exchange_count = exchange_count,
                                 .bucket_count = bucket_count,
                                 .world_size = world_size,
                                 .local_count = local_count};
}

static void a_page_has_room_for_every_word(void **state)
{
    (void)state;
    static const uint32_t sizes[][4] = {
        {0, 0, 1, 1},
        {1, 1, 1, 1},
        {3, 5, 7, 2},
        {SEQSYNC_EXCHANGES_MAX, SEQSYNC_BUCKETS_MAX, SEQSYNC_RANKS_MAX, SEQSYNC_LOCAL_RANKS_MAX},
    };

    for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
        const size_t b = sizes[i][1], l = sizes[i][3];
        const struct arena_schema schema =
            schema_of(sizes[i][0], sizes[i][1], sizes[i][2], sizes[i][3]);
        struct places places = {.count = 0};
        struct arena_page page;
        assert_true(arena_schema_check(&schema, why));
        assert_true(arena_page_layout(&schema, &page));
        place(&places, page.state, 4);
        place(&places, page.bucket_ready, 4 * b);
        place(&places, page.bucket_skip, 4 * b);
        place(&places, page.bucket_count, 8 * b);
        place(&places, page.collective_ready, 4 * l * WIRE_COLLECT_SLOTS);
        place(&places, page.collective_last, 4 * l);
        expect_disjoint(&places, page.bytes);
    }
}

static void buckets_follow_each_other(void **state)
{
    (void)state;
    const struct arena_schema schema = schema_of(0, 9, 1, 1);
    struct places places = {.count = 0};
    size_t offset, bytes;

    for (uint32_t b = 0; b < schema.bucket_count; b++) {
        assert_true(arena_bucket_offset(&schema, b, &offset));
        place(&places, offset, buckets[b].elements * sizeof(float));
    }
    assert_true(arena_bucket_offset(&schema, schema.bucket_count, &bytes));
    expect_disjoint(&places, bytes);
    assert_false(arena_bucket_offset(&schema, schema.bucket_count + 1, &bytes));
}

static void no_bucket_is_a_page(void **state)
{
    (void)state;
    const struct arena_schema schema = schema_of(0, 0, 1, 1);
    size_t bytes;

    assert_true(arena_bucket_offset(&schema, 0, &bytes));
    assert_int_equal(bytes, ARENA_PAGE);
}

static void a_short_way_has_a_slot_for_every_rank(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= SEQSYNC_LOCAL_RANKS_MAX; ranks++) {
        struct places places = {.count = 0};
        struct arena_short layout;
        assert_true(arena_short_layout(ranks, &layout));
        for (uint32_t turn = 0; turn < ARENA_SHORT_TURNS; turn++) {
            place(&places, layout.state[turn], sizeof(uint64_t));
            for (uint32_t i = 0; i <= ranks; i++) {
                place(&places, layout.slots[turn] + i * layout.slot_bytes,
                      sizeof(struct arena_short_head) + SEQSYNC_ALL_REDUCE_BYTES_MAX);
            }
        }
        expect_disjoint(&places, layout.bytes);
    }
}

static size_t plane_bytes(uint32_t e, int64_t rows)
{
    return (size_t)rows * arena_row_elements(&exchanges[e]) * sizeof(float);
}

/* Each exchange's dK/dV fits its slot, and slots, K and V lie apart. */
static void a_rank_has_room_for_keys_and_returns(void **state)
{
    (void)state;
    static const int64_t cases[][4] = {{0, 0, 0, 0}, {1, 0, 9, 0}, {13, 4, 0, 7}, {1000, 3, 99, 1}};

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        const struct arena_schema schema = schema_of(11, 0, 8, 2);
        const struct arena_rows rows = {.rows = {cases[i][0], cases[i][1]},
                                        .return_rows = {cases[i][2], cases[i][3]}};
        struct places places = {.count = 0};
        struct arena_rank rank;
        assert_true(arena_rank_layout(&schema, &rows, rank_planes, &rank));
        place(&places, rank.kv_ready, 4 * schema.exchange_count);
        for (uint32_t e = 0; e < schema.exchange_count; e++) {
            place(&places, rank.k[e], plane_bytes(e, rows.rows[exchanges[e].space]));
            place(&places, rank.v[e], plane_bytes(e, rows.rows[exchanges[e].space]));
        }
        for (uint32_t slot = 0; slot < ARENA_RETURN_SLOTS; slot++) {
            size_t most = 0;
            for (uint32_t e = slot; e < schema.exchange_count; e += ARENA_RETURN_SLOTS) {
                const size_t bytes = plane_bytes(e, rows.return_rows[exchanges[e].space]);
                most = !exchanges[e].forward_only && bytes > most ? bytes : most;
            }
            place(&places, rank.return_k[slot], most);
            place(&places, rank.return_v[slot], most);
        }
        expect_disjoint(&places, rank.bytes);
    }
}

static void an_inbox_has_room_for_every_local_rank(void **state)
{
    (void)state;
    const struct arena_schema schema = schema_of(7, 0, 9, 3);
    const int64_t inbox_rows[SEQSYNC_SPACES_N] = {21, 0, 4, 9};
    const int64_t local_rows[3][SEQSYNC_SPACES_N] = {{5, 1, 5}, {0, 0}, {8, 2, 0, 8}};
    struct places places = {.count = 0};
    struct arena_inbox inbox;

    assert_true(arena_inbox_layout(&schema, inbox_rows, local_rows, inbox_planes, &inbox));
    place(&places, inbox.kv_ready, 4 * 7 * 9);
    place(&places, inbox.return_ready, 4 * 7 * 3);
    place(&places, inbox.return_free, 4 * 7);
    place(&places, inbox.round_ready, 4 * 7);
    for (uint32_t e = 0; e < schema.exchange_count; e++) {
        place(&places, inbox.k[e], plane_bytes(e, inbox_rows[exchanges[e].space]));
        place(&places, inbox.v[e], plane_bytes(e, inbox_rows[exchanges[e].space]));
    }
    for (uint32_t local = 0; local < schema.local_count; local++) {
        for (uint32_t slot = 0; slot < ARENA_RETURN_SLOTS; slot++) {
            size_t most = 0;
            for (uint32_t e = slot; e < schema.exchange_count; e += ARENA_RETURN_SLOTS) {
                const size_t bytes = plane_bytes(e, local_rows[local][exchanges[e].space]);
                most = !exchanges[e].forward_only && bytes > most ? bytes : most;
            }
            place(&places, inbox.sum_k[local][slot], most);
            place(&places, inbox.sum_v[local][slot], most);
        }
    }
    expect_disjoint(&places, inbox.bytes);
}

/* Their own keys are all that layers by heads have in shared memory. */
static void layers_by_heads_have_no_inbox_and_no_returns(void **state)
{
    (void)state;
    struct arena_schema schema = schema_of(7, 0, 9, 3);
    const int64_t inbox_rows[SEQSYNC_SPACES_N] = {21, 0, 4, 9};
    const int64_t local_rows[3][SEQSYNC_SPACES_N] = {{5, 1, 5}, {0, 0}, {8, 2, 0, 8}};
    struct arena_rows rows = {.rows = {500, 40, 500}, .return_rows = {3000, 20, 2000}};
    bool by_heads[SEQSYNC_EXCHANGES_MAX];
    struct arena_rank rank, bare;
    struct arena_inbox inbox;

    memset(by_heads, true, sizeof(by_heads));
    schema.by_heads = by_heads;
    assert_true(arena_inbox_layout(&schema, inbox_rows, local_rows, inbox_planes, &inbox));
    assert_int_equal(inbox.bytes, ARENA_PAGE);
    assert_true(arena_rank_layout(&schema, &rows, rank_planes, &rank));
    memset(rows.return_rows, 0, sizeof(rows.return_rows));
    schema.by_heads = NULL;
    assert_true(arena_rank_layout(&schema, &rows, rank_planes, &bare));
    assert_int_equal(rank.bytes, bare.bytes);
}

/* Of exchanges in berths, rows of other nodes and dK/dV for them lie there, and no others do. */
static void exchanges_in_berths_share_them(void **state)
{
    (void)state;
    struct arena_schema schema = schema_of(9, 0, 9, 2);
    const int64_t inbox_rows[SEQSYNC_SPACES_N] = {2100, 0, 4, 9};
    const int64_t local_rows[2][SEQSYNC_SPACES_N] = {{50, 1, 5}, {80, 2, 0, 8}};
    struct arena_rows rows = {.rows = {50, 1, 5}, .return_rows = {2180, 3, 4}};
    const bool in_berths[9] = {[0] = true, [4] = true, [8] = true}; /* all of space 0 */
    struct places places = {.count = 0}, returns = {.count = 0};
    struct arena_inbox inbox;
    struct arena_rank rank;

    rows.near_rows = arena_near_rows(local_rows, 2, 0);
    assert_int_equal(rows.near_rows, 80);
    schema.berths = (struct arena_berths){.exchanges = in_berths, .count = 3, .rows = 300};
    assert_true(arena_inbox_layout(&schema, inbox_rows, local_rows, inbox_planes, &inbox));
    assert_true(arena_rank_layout(&schema, &rows, rank_planes, &rank));
    for (uint32_t e = 0; e < schema.exchange_count; e++) {
        const int64_t read = in_berths[e] ? 0 : inbox_rows[exchanges[e].space];
        place(&places, inbox.k[e], plane_bytes(e, read));
        place(&places, inbox.v[e], plane_bytes(e, read));
        place(&returns, rank.k[e], plane_bytes(e, rows.rows[exchanges[e].space]));
        place(&returns, rank.v[e], plane_bytes(e, rows.rows[exchanges[e].space]));
    }
    place(&returns, rank.return_k[0], plane_bytes(8, 80)); /* of the widest */
    place(&returns, rank.return_v[0], plane_bytes(8, 80));
    for (uint32_t i = 0; i < 6; i++) {
        place(&places, arena_berth(&inbox.berths, i / 2, i % 2), plane_bytes(8, 300));
        place(&returns, arena_berth(&rank.berths, i / 2, i % 2), plane_bytes(8, 300));
    }
    expect_disjoint(&places, inbox.bytes);
    expect_disjoint(&returns, rank.bytes);
    assert_true(rank.bytes < 2 * 2 * plane_bytes(8, 2180));
}

/* Sizes that no machine has are refused, and nothing is written. */
static void overflow_is_refused(void **state)
{
    (void)state;
    struct arena_schema schema = schema_of(SEQSYNC_EXCHANGES_MAX, SEQSYNC_BUCKETS_MAX, 1, 1);
    struct arena_rows rows = {.rows = {1, 1}, .return_rows = {1, 1}};
    struct arena_rank rank = {.bytes = 77};
    struct arena_inbox inbox = {.bytes = 77};
    size_t bytes = 77;
    static const int64_t bad[] = {-1, INT64_MIN, INT64_MAX, INT64_MAX / 8};

    for (size_t i = 0; i < sizeof(bad) / sizeof(bad[0]); i++) {
        rows.rows[1] = bad[i];
        rows.return_rows[1] = 1;
        assert_false(arena_rank_layout(&schema, &rows, rank_planes, &rank));
        rows.rows[1] = 1;
        rows.return_rows[1] = bad[i];
        assert_false(arena_rank_layout(&schema, &rows, rank_planes, &rank));
        assert_false(arena_inbox_layout(&schema, (int64_t[SEQSYNC_SPACES_N]){1, bad[i]},
                                        (const int64_t[1][SEQSYNC_SPACES_N]){{1, 1}}, inbox_planes,
                                        &inbox));
        assert_false(arena_inbox_layout(&schema, (int64_t[SEQSYNC_SPACES_N]){1, 1},
                                        (const int64_t[1][SEQSYNC_SPACES_N]){{1, bad[i]}},
                                        inbox_planes, &inbox));
    }
    buckets[3].elements = UINT64_MAX / 4;
    assert_true(arena_bucket_offset(&schema, 3, &bytes));
    bytes = 77;
    assert_false(arena_bucket_offset(&schema, 4, &bytes));
    assert_false(arena_bucket_offset(&schema, schema.bucket_count, &bytes));
    assert_int_equal(rank.bytes + inbox.bytes + bytes, 3 * 77);
}

/* The largest legal schema on the largest legal batch is a size, though a large one. */
static void the_largest_schema_has_a_layout(void **state)
{
    (void)state;
    struct arena_schema schema = schema_of(SEQSYNC_EXCHANGES_MAX, 0, 1, 1);
    struct arena_rows rows = {.near_rows = 0};
    struct arena_rank rank;

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        rows.rows[s] = rows.return_rows[s] = SEQSYNC_TOKENS_MAX;
    }

    for (uint32_t e = 0; e < schema.exchange_count; e++) {
        exchanges[e].heads_kv = exchanges[e].head_dim = 256;
    }
    assert_true(arena_schema_check(&schema, why));
    assert_true(arena_rank_layout(&schema, &rows, rank_planes, &rank));
    assert_true(rank.bytes / 2 / SEQSYNC_EXCHANGES_MAX / (1 << 16) >=
                (size_t)SEQSYNC_TOKENS_MAX * sizeof(float));
}

/* Shared memory of one node for @count layers of Open-Sora 2.0: 76,544 tokens on 4 ranks. */
static size_t open_sora_bytes(uint32_t count, uint32_t dtype, uint32_t transient)
{
    static struct arena_format formats[SEQSYNC_EXCHANGES_MAX];
    enum { RANKS = 4, ROWS = 76544 / RANKS };
    const struct seqsync_layer layer = {
        .shape = {.heads_kv = 24, .head_dim = 128}, .dtype = dtype, .transient = transient};
    const struct arena_schema schema = {.exchanges = exchanges,
                                        .formats = formats,
                                        .exchange_count = count,
                                        .world_size = RANKS,
                                        .local_count = RANKS};
    const struct arena_rows rows = {.rows = {ROWS}, .return_rows = {(RANKS - 1) * ROWS}};
    const int64_t local_rows[RANKS][SEQSYNC_SPACES_N] = {{ROWS}, {ROWS}, {ROWS}, {ROWS}};
    struct arena_rank rank;
    struct arena_inbox inbox;

    arena_layers_append(exchanges, formats, 0, &layer, 1);
    arena_layers_append(exchanges, formats, 1, &layer, count - 1);
    assert_true(arena_rank_layout(&schema, &rows, NULL, &rank));
    assert_true(
        arena_inbox_layout(&schema, (int64_t[SEQSYNC_SPACES_N]){0}, local_rows, NULL, &inbox));
    return RANKS * rank.bytes + inbox.bytes;
}

static void transient_layers_share_their_memory(void **state)
{
    (void)state;
    const size_t kv = (size_t)76544 * 24 * 128 * 2; /* elements of one layer */

    assert_int_equal(open_sora_bytes(57, SEQSYNC_F32, 0) >> 20, (57 * 4 + 2 * 16) * kv >> 20);
    assert_int_equal(open_sora_bytes(57, SEQSYNC_BF16, 1) >> 20, (2 * 2 + 16) * kv >> 20);
    assert_int_equal(open_sora_bytes(2, SEQSYNC_BF16, 1) >> 20, (2 * 2 + 16) * kv >> 20);
}

static void seventy_billion_parameters_fit_buckets_of_25_mib(void **state)
{
    (void)state;
    const uint64_t elements = (25 << 20) / sizeof(float), parameters = UINT64_C(70000000000);
    const uint32_t count = (uint32_t)((parameters + elements - 1) / elements);
    const struct arena_schema schema = schema_of(0, count, 8, 8);
    size_t bytes;

    for (uint32_t b = 0; b < count; b++) {
        buckets[b] = (struct seqsync_bucket_shape){.elements = elements, .role = SEQSYNC_PARTIAL};
    }
    assert_true(arena_schema_check(&schema, why));
    assert_true(arena_bucket_offset(&schema, count, &bytes));
    assert_int_equal(bytes, (size_t)count * (25 << 20));
}

static void buckets_take_the_bytes_of_their_type(void **state)
{
    (void)state;
    static const struct {
        uint16_t dtype;
        size_t bytes; /* of 33 elements, in whole lines */
    } types[] = {{0, 192},           {SEQSYNC_F32, 192},  {SEQSYNC_F64, 320},
                 {SEQSYNC_I64, 320}, {SEQSYNC_BF16, 128}, {SEQSYNC_F16, 128},
                 {SEQSYNC_I32, 192}};
    struct arena_schema schema = schema_of(0, 2, 1, 1);
    const struct seqsync_bucket_shape before[2] = {buckets[0], buckets[1]};
    size_t offset;

    for (size_t i = 0; i < sizeof(types) / sizeof(types[0]); i++) {
        buckets[0] = buckets[1] = (struct seqsync_bucket_shape){
            .elements = 33, .role = SEQSYNC_PARTIAL, .dtype = types[i].dtype};
        assert_true(arena_schema_check(&schema, why));
        assert_true(arena_bucket_offset(&schema, 1, &offset));
        assert_int_equal(offset, types[i].bytes);
    }
    buckets[0] = before[0];
    buckets[1] = before[1];
}

static void each_limit_has_a_sentence(void **state)
{
    (void)state;
    struct arena_schema schema = schema_of(2, 2, 4, 2);
    const struct seqsync_exchange_shape exchange = exchanges[1];
    const struct seqsync_bucket_shape bucket = buckets[1];
    const struct seqsync_exchange_shape bad_exchanges[] = {
        {.space = SEQSYNC_SPACES_N, .heads_kv = 1, .head_dim = 1},
        {.heads_kv = 0, .head_dim = 1},
        {.heads_kv = 1, .head_dim = 0},
        {.heads_kv = -1, .head_dim = 1},
        {.heads_kv = 1, .head_dim = INT32_MIN},
        {.heads_kv = 1, .head_dim = 1, .forward_only = 2},
        {.heads_kv = 65536, .head_dim = 257},
        {.heads_kv = 65537, .head_dim = 1},
        {.heads_kv = 1, .head_dim = 1, .window_left = 1},
        {.space = SEQSYNC_SPACE_TOKENS_2,
         .heads_kv = 1,
         .head_dim = 1,
         .window_right = SEQSYNC_TOKENS_MAX + 1u},
        {.space = SEQSYNC_SPACE_TOKENS_2, .heads_kv = 1, .head_dim = 1, .window_left = 2},
    };
    const struct seqsync_bucket_shape bad_buckets[] = {
        {0, SEQSYNC_PARTIAL, 0, 0},
        {UINT64_MAX, SEQSYNC_PARTIAL, 0, 0},
        {1, SEQSYNC_SHARDED, 0, 0},
        {1, 0, 0, 0},
        {1, SEQSYNC_PARTIAL + 1, 0, 0},
        {1, SEQSYNC_REPLICATED, SEQSYNC_I32 + 1, 0},
        {1, SEQSYNC_REPLICATED, 0, SEQSYNC_WIRE_INT8 + 1},
        {1, SEQSYNC_REPLICATED, SEQSYNC_F64, SEQSYNC_WIRE_BF16},
        {1, SEQSYNC_PARTIAL, SEQSYNC_I32, SEQSYNC_WIRE_INT8},
    };

    exchanges[0] = (struct seqsync_exchange_shape){
        .space = SEQSYNC_SPACE_TOKENS_2, .heads_kv = 1, .head_dim = 1, .window_left = 3};
    assert_true(arena_schema_check(&schema, why));
    for (size_t i = 0; i < sizeof(bad_exchanges) / sizeof(bad_exchanges[0]); i++) {
        exchanges[1] = bad_exchanges[i];
        assert_false(arena_schema_check(&schema, why));
        assert_non_null(strstr(why, "exchanges[1]."));
    }
    exchanges[1] = bad_exchanges[1];
    assert_false(arena_schema_check(&schema, why));
    assert_string_equal(why, "exchanges[1].heads_kv is 0; it must be 1 to 65536");
    exchanges[1] = exchange;
    for (size_t i = 0; i < sizeof(bad_buckets) / sizeof(bad_buckets[0]); i++) {
        buckets[1] = bad_buckets[i];
        assert_false(arena_schema_check(&schema, why));
        assert_non_null(strstr(why, "buckets[1]."));
    }
    buckets[1] = (struct seqsync_bucket_shape){1, SEQSYNC_PARTIAL, SEQSYNC_F16, SEQSYNC_WIRE_INT8};
    assert_true(arena_schema_check(&schema, why));
    buckets[1] = bucket;
    const uint32_t bad_ranks[][2] = {
        {0, 1}, {1, 0}, {4, 5}, {SEQSYNC_RANKS_MAX + 1, 1}, {100, SEQSYNC_LOCAL_RANKS_MAX + 1}};
    for (size_t i = 0; i < sizeof(bad_ranks) / sizeof(bad_ranks[0]); i++) {
        schema.world_size = bad_ranks[i][0];
        schema.local_count = bad_ranks[i][1];
        assert_false(arena_schema_check(&schema, why));
        assert_non_null(strstr(why, "ranks"));
    }
}

static void the_digest_is_of_the_shapes(void **state)
{
    (void)state;
    struct arena_schema schema = schema_of(2, 2, 4, 2);
    const uint64_t digest = arena_schema_digest(&schema);

    assert_int_not_equal(digest, 0);
    schema.local_count = 1; /* differs between nodes */
    assert_int_equal(arena_schema_digest(&schema), digest);
    exchanges[1].forward_only ^= 1;
    assert_int_not_equal(arena_schema_digest(&schema), digest);
    exchanges[1].forward_only ^= 1;
    exchanges[1].window_left++;
    assert_int_not_equal(arena_schema_digest(&schema), digest);
    exchanges[1].window_left--;
    buckets[0].elements++;
    assert_int_not_equal(arena_schema_digest(&schema), digest);
    buckets[0].elements--;
    buckets[0].dtype = SEQSYNC_I32; /* as large as f32, but not the same */
    assert_int_not_equal(arena_schema_digest(&schema), digest);
    buckets[0].dtype = SEQSYNC_F32; /* which 0 says, too */
    assert_int_equal(arena_schema_digest(&schema), digest);
    buckets[0].dtype = 0;
    buckets[0].wire = SEQSYNC_WIRE_INT8;
    assert_int_not_equal(arena_schema_digest(&schema), digest);
    buckets[0].wire = 0;
    schema.bucket_count = 1;
    assert_int_not_equal(arena_schema_digest(&schema), digest);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_page_has_room_for_every_word),
        cmocka_unit_test(buckets_follow_each_other),
        cmocka_unit_test(no_bucket_is_a_page),
        cmocka_unit_test(a_short_way_has_a_slot_for_every_rank),
        cmocka_unit_test(a_rank_has_room_for_keys_and_returns),
        cmocka_unit_test(an_inbox_has_room_for_every_local_rank),
        cmocka_unit_test(layers_by_heads_have_no_inbox_and_no_returns),
        cmocka_unit_test(exchanges_in_berths_share_them),
        cmocka_unit_test(overflow_is_refused),
        cmocka_unit_test(the_largest_schema_has_a_layout),
        cmocka_unit_test(transient_layers_share_their_memory),
        cmocka_unit_test(seventy_billion_parameters_fit_buckets_of_25_mib),
        cmocka_unit_test(buckets_take_the_bytes_of_their_type),
        cmocka_unit_test(each_limit_has_a_sentence),
        cmocka_unit_test(the_digest_is_of_the_shapes),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
