#include "proto/batch.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

struct fixture {
    struct seqsync_sequence sequences[SEQSYNC_SEQUENCES_MAX];
    struct seqsync_mask_shape masks[SEQSYNC_SEQUENCES_MAX];
    struct seqsync_rectangle rectangles[SEQSYNC_RECTANGLES_MAX];
    struct seqsync_band bands[SEQSYNC_RECTANGLES_MAX];
    struct batch_room decoded;
    struct batch_why why;
    struct seqsync_batch batch;
    uint8_t bytes[BATCH_BYTES_MAX + 1];
};

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));

    f->sequences[0] = (struct seqsync_sequence){
        .tokens = 7, .context_tokens = 3, .sample_id = UINT64_MAX, .mask = SEQSYNC_MASK_CAUSAL};
    f->sequences[1] = (struct seqsync_sequence){
        .tokens = 1, .mask = SEQSYNC_MASK_WINDOW, .window_left = 0, .window_right = 5};
    f->sequences[2] =
        (struct seqsync_sequence){.tokens = 11, .mask = SEQSYNC_MASK_SPATIAL, .block_tokens = 4};
    f->masks[0] = (struct seqsync_mask_shape){
        .first_rectangle = 1, .rectangle_count = 3, .mask = SEQSYNC_MASK_RECTANGLES};
    f->masks[1] = f->masks[2] = (struct seqsync_mask_shape){.mask = SEQSYNC_MASK_FULL};
    f->rectangles[0] = (struct seqsync_rectangle){0, SEQSYNC_TOKENS_MAX, 5, 6};
    f->rectangles[1] = (struct seqsync_rectangle){1, 2, 0, 1};
    f->rectangles[2] = (struct seqsync_rectangle){2, 7, 1, 3};
    f->rectangles[3] = (struct seqsync_rectangle){2, 7, 3, 7};
    f->bands[1] = (struct seqsync_band){-SEQSYNC_TOKENS_MAX, SEQSYNC_TOKENS_MAX};
    f->bands[2] = (struct seqsync_band){-2, -1};
    f->batch = (struct seqsync_batch){.size = sizeof(f->batch),
                                      .sequences = f->sequences,
                                      .sequence_count = 3,
                                      .masks[SEQSYNC_SPACE_TOKENS_3] = f->masks,
                                      .rectangles = f->rectangles,
                                      .bands = f->bands,
                                      .rectangle_count = 4,
                                      .placement = SEQSYNC_PLACE_ZIGZAG,
                                      .context_role = SEQSYNC_SHARDED,
                                      .seed = UINT64_C(0x0123456789ABCDEF),
                                      .content_digest = 42};
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    batch_room_clear(&((struct fixture *)*state)->decoded);
    free(*state);
    return 0;
}

static void expect_same(const struct fixture *f, const struct seqsync_batch *got)
{
    struct seqsync_batch plain = f->batch;

    plain.sequences = got->sequences;
    plain.rectangles = got->rectangles;
    plain.bands = got->bands;
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        if (plain.masks[s] != NULL) {
            plain.masks[s] = got->masks[s];
            assert_memory_equal(got->masks[s], f->batch.masks[s],
                                f->batch.sequence_count * sizeof(f->masks[0]));
        }
    }
    assert_memory_equal(got, &plain, sizeof(plain));
    assert_memory_equal(f->decoded.sequences, f->sequences,
                        f->batch.sequence_count * sizeof(f->sequences[0]));
    assert_memory_equal(got->bands, f->bands, f->batch.rectangle_count * sizeof(f->bands[0]));
    assert_memory_equal(got->rectangles, f->rectangles,
                        f->batch.rectangle_count * sizeof(f->rectangles[0]));
}

static void what_was_encoded_is_decoded(void **state)
{
    struct fixture *f = *state;
    struct seqsync_batch got;

    assert_null(batch_check(&f->batch, &f->why));
    const size_t length = batch_encode(&f->batch, f->bytes);
    assert_null(batch_decode(f->bytes, length, &f->decoded, &got));
    expect_same(f, &got);
}

static void the_largest_batch_fits_its_bound(void **state)
{
    struct fixture *f = *state;
    struct seqsync_batch got;

    for (uint32_t i = 0; i < SEQSYNC_SEQUENCES_MAX; i++) {
        f->sequences[i] =
            (struct seqsync_sequence){.tokens = SEQSYNC_TOKENS_MAX / SEQSYNC_SEQUENCES_MAX,
                                      .context_tokens = i % 4096,
                                      .sample_id = i,
                                      .mask = SEQSYNC_MASK_FULL};
        f->masks[i] = (struct seqsync_mask_shape){
            .window_left = SEQSYNC_TOKENS_MAX, .window_right = i, .mask = SEQSYNC_MASK_WINDOW};
    }
    for (uint32_t i = 0; i < SEQSYNC_RECTANGLES_MAX; i++) {
        f->rectangles[i] = (struct seqsync_rectangle){i, i + 1, 0, SEQSYNC_TOKENS_MAX};
        f->bands[i] = (struct seqsync_band){-(int64_t)i, 0};
    }
    f->batch.sequence_count = SEQSYNC_SEQUENCES_MAX;
    f->batch.rectangle_count = SEQSYNC_RECTANGLES_MAX;
    f->batch.masks[SEQSYNC_SPACE_TOKENS_2] = f->masks;
    assert_null(batch_check(&f->batch, &f->why));
    const size_t length = batch_encode(&f->batch, f->bytes);
    assert_true(length <= BATCH_BYTES_MAX && length == batch_bytes(&f->batch));
    assert_null(batch_decode(f->bytes, length, &f->decoded, &got));
    expect_same(f, &got);
    f->sequences[0].tokens++; /* now the batch has one token too many */
    assert_non_null(strstr(batch_check(&f->batch, &f->why),
                           "batch.sequences[65535].tokens is 4096, which brings the batch to "
                           "268435457 tokens, but it may have at most 268435456"));
}

static void each_limit_has_a_sentence(void **state)
{
    struct fixture *f = *state;
    const struct {
        const char *sentence;
        size_t offset; /* of a field in the fixture */
        uint64_t value;
        size_t bytes;
    } bad[] = {
#define FIELD(what, field, number)                                                                 \
    {what, offsetof(struct fixture, field), (uint64_t)(number),                                    \
     sizeof(((struct fixture *)0)->field)}
        FIELD("batch.size is 8, ", batch.size, 8),
        FIELD("batch.sequence_count is 0, but must be from 1 to 65536", batch.sequence_count, 0),
        FIELD("batch.sequence_count is 65537, but must be from 1 to 65536", batch.sequence_count,
              SEQSYNC_SEQUENCES_MAX + 1),
        FIELD("batch.placement is 7, but must be from 0 to 6", batch.placement,
              SEQSYNC_PLACE_LAST + 1),
        FIELD("batch.rectangle_count is 262145, but must be from 0 to 262144",
              batch.rectangle_count, SEQSYNC_RECTANGLES_MAX + 1),
        FIELD("batch.rectangles is NULL, but batch.rectangle_count is 4", batch.rectangles, 0),
        FIELD("batch.masks[3][0].rectangle_count is 3, but must be from 1 to 2",
              batch.rectangle_count, 3),
        FIELD("batch.rectangle_count is 0; it must be from 1 to 262144", batch.rectangle_count, 0),
        FIELD("batch.masks[1] is set, but must be NULL", batch.masks[SEQSYNC_SPACE_CONTEXT], 1),
        FIELD("batch.rectangles[0].q_end is 0, but must be from 1 to 268435456",
              rectangles[0].q_end, 0),
        FIELD("batch.rectangles[0].k_end is 268435457, but must be from 6 to 268435456",
              rectangles[0].k_end, SEQSYNC_TOKENS_MAX + 1),
        FIELD("batch.rectangles[3].q_end is 8, but must be at most 7, the tokens of "
              "batch.sequences[0]",
              rectangles[3].q_end, 8),
        FIELD("batch.rectangles[2] and [3] both contain query 2 and key 3", rectangles[2].k_end, 4),
        FIELD("batch.rectangles[2].q_first is 0, but must be from 1 to 6", rectangles[2].q_first,
              0),
        FIELD("batch.rectangles[3].k_first is 0, but must be from 1 to 6", rectangles[3].k_first,
              0),
        FIELD("batch.bands[2].low is 1, but must be at most 0", bands[2].low, 1),
        FIELD("batch.bands[2].high is -3, but must be at least -2", bands[2].high, -3),
        FIELD("batch.bands[1].high is -2, but must be at least -1", bands[1].high, -2),
        FIELD("batch.masks[3][0].rectangle_count is 0, but must be from 1 to 3",
              masks[0].rectangle_count, 0),
        FIELD("batch.masks[3][0].first_rectangle is 4, but must be from 0 to 3",
              masks[0].first_rectangle, 4),
        FIELD("batch.masks[3][1].mask is 0, but must be from 1 to 6", masks[1].mask, 0),
        FIELD("batch.context_role is 3, but must be from 1 to 2", batch.context_role,
              SEQSYNC_PARTIAL),
        FIELD("batch.context_role is 0, but must be from 1 to 2", batch.context_role, 0),
        FIELD("batch.sequences is NULL", batch.sequences, 0),
        FIELD("batch.sequences[0].tokens is 0, but must be from 1 to 268435456",
              sequences[0].tokens, 0),
        FIELD("batch.sequences[1].tokens is -1, ", sequences[1].tokens, -1),
        FIELD("batch.sequences[1].tokens is 268435457, ", sequences[1].tokens,
              SEQSYNC_TOKENS_MAX + 1),
        FIELD("batch.sequences[2].tokens is 11, which brings the batch to 268435457 tokens",
              sequences[1].tokens, SEQSYNC_TOKENS_MAX - 17),
        FIELD("batch.sequences[0].context_tokens is -1, but must be from 0 to 268435456",
              sequences[0].context_tokens, -1),
        FIELD("context_tokens is 9223372036854775807, ", sequences[0].context_tokens, INT64_MAX),
        FIELD("batch.sequences[0].mask is 0, ", sequences[0].mask, 0),
        FIELD("batch.sequences[0].mask is 7, ", sequences[0].mask, SEQSYNC_MASK_LAST + 1),
        FIELD("batch.sequences[0].block_tokens is 0, but must be from 1 to 268435456",
              sequences[0].mask, SEQSYNC_MASK_BLOCKS),
        FIELD("batch.sequences[2].prefix_tokens is 1, but must be 0 with",
              sequences[2].prefix_tokens, 1),
        FIELD("batch.sequences[2].block_tokens is 0, ", sequences[2].block_tokens, 0),
        FIELD("batch.sequences[0].window_left is 1, but must be 0 unless", sequences[0].window_left,
              1),
        FIELD("batch.sequences[1].window_right is -1, but must be from 0 to 268435456",
              sequences[1].window_right, -1),
        FIELD("batch.sequences[1].window_left is 268435457, ", sequences[1].window_left,
              SEQSYNC_TOKENS_MAX + 1),
        FIELD("batch.sequences[1].reserved is 1, but must be 0", sequences[1].reserved, 1),
#undef FIELD
    };

    for (size_t i = 0; i < sizeof(bad) / sizeof(bad[0]); i++) {
        uint64_t good;
        memcpy(&good, (uint8_t *)f + bad[i].offset, bad[i].bytes);
        memcpy((uint8_t *)f + bad[i].offset, &bad[i].value, bad[i].bytes);
        const char *why = batch_check(&f->batch, &f->why);
        memcpy((uint8_t *)f + bad[i].offset, &good, bad[i].bytes);
        assert_non_null(why);
        if (strstr(why, bad[i].sentence) == NULL) {
            fail_msg("case %zu: \"%s\" does not name %s", i, why, bad[i].sentence);
        }
    }
}

static void rectangles_of_masks_are_limited(void **state)
{
    struct fixture *f = *state;
    const uint32_t most = SEQSYNC_RECTANGLES_PER_MASK_MAX;

    f->batch = (struct seqsync_batch){.size = sizeof(f->batch),
                                      .sequences = f->sequences,
                                      .sequence_count = SEQSYNC_RECTANGLES_USED_MAX / most,
                                      .rectangles = f->rectangles,
                                      .rectangle_count = most + 1};
    for (uint32_t i = 0; i <= most; i++) {
        f->rectangles[i] = (struct seqsync_rectangle){i, i + 1, 0, 1};
        f->sequences[i] = (struct seqsync_sequence){
            .tokens = most + 1, .rectangle_count = most, .mask = SEQSYNC_MASK_RECTANGLES};
    }
    assert_null(batch_check(&f->batch, &f->why));
    f->batch.sequence_count++;
    assert_string_equal(batch_check(&f->batch, &f->why),
                        "batch.sequences[512].rectangle_count is 1024, which brings the batch to "
                        "525312 uses of rectangles, but it may have at most 524288");
    f->sequences[3].rectangle_count++;
    assert_string_equal(batch_check(&f->batch, &f->why),
                        "batch.sequences[3].rectangle_count is 1025, but must be from 1 to 1024");
}

/* They overlap with nothing; to the first one it could seem so. */
static void rectangles_out_of_order_are_called_so(void **state)
{
    const struct seqsync_rectangle rectangles[] = {{4, 8, 2, 8}, {0, 4, 0, 4}};
    const struct seqsync_sequence sequence = {
        .tokens = 8, .rectangle_count = 2, .mask = SEQSYNC_MASK_RECTANGLES};
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = &sequence,
                                        .sequence_count = 1,
                                        .rectangle_count = 2,
                                        .rectangles = rectangles};
    struct batch_why why;

    (void)state;
    assert_non_null(strstr(batch_check(&batch, &why), "rectangles ascend by q_first"));
}

/* It is encoded as the role that it stands for: all ranks digest alike, and the planner has one. */
static void without_context_no_role_is_needed(void **state)
{
    struct fixture *f = *state;
    static uint8_t plain[BATCH_BYTES_MAX];
    struct seqsync_batch got;

    f->sequences[0].context_tokens = 0;
    const size_t length = batch_encode(&f->batch, plain);
    f->batch.context_role = 0;
    assert_null(batch_check(&f->batch, &f->why));
    assert_int_equal(batch_encode(&f->batch, f->bytes), length);
    assert_memory_equal(f->bytes, plain, length);
    assert_null(batch_decode(f->bytes, length, &f->decoded, &got));
    assert_int_equal(got.context_role, SEQSYNC_SHARDED);
    f->bytes[12] = 0; /* nobody encodes it so */
    assert_non_null(strstr(batch_decode(f->bytes, length, &f->decoded, &got), "context_role"));
}

static void a_workload_is_checked_and_encoded(void **state)
{
    struct fixture *f = *state;
    const size_t plain = batch_bytes(&f->batch);
    struct seqsync_batch got;

    f->batch.workload = (struct seqsync_workload){
        .rank_rate = INT64_MAX, .link_rate = 2, .token_work = 3, .layers = {4, 5, 6, 7}};
    assert_non_null(strstr(batch_check(&f->batch, &f->why), "batch.workload.heads is 0"));
    f->batch.workload.heads = 9;
    f->batch.workload.heads_kv = 10;
    assert_non_null(strstr(batch_check(&f->batch, &f->why), "batch.workload.heads_kv is 10"));
    f->batch.workload.heads_kv = 3;
    f->batch.workload.head_dim = 11;
    f->batch.workload.element_bytes = 2;
    const size_t length = batch_encode(&f->batch, f->bytes);
    assert_int_equal(length, plain + sizeof(got.workload));
    assert_null(batch_decode(f->bytes, length, &f->decoded, &got));
    assert_memory_equal(&got.workload, &f->batch.workload, sizeof(got.workload));
    assert_int_equal(got.sequences[0].tokens, f->sequences[0].tokens);
    memset(f->bytes + 40, 0, sizeof(got.workload)); /* nobody encodes it so */
    assert_non_null(strstr(batch_decode(f->bytes, length, &f->decoded, &got), "all zero"));
}

static void exchanges_need_masks_for_their_space(void **state)
{
    struct fixture *f = *state;
    struct seqsync_exchange_shape exchanges[SEQSYNC_SPACES_N];

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        exchanges[s] = (struct seqsync_exchange_shape){.space = s, .heads_kv = 1, .head_dim = 1};
    }
    assert_null(batch_check_exchanges(&f->batch, exchanges, SEQSYNC_SPACE_TOKENS_2, &f->why));
    assert_null(batch_check_exchanges(&f->batch, &exchanges[SEQSYNC_SPACE_TOKENS_3], 1, &f->why));
    assert_non_null(strstr(batch_check_exchanges(&f->batch, exchanges, SEQSYNC_SPACES_N, &f->why),
                           "batch.masks[2] is NULL, but exchange 2 "));
}

static void every_truncation_and_a_tail_are_refused(void **state)
{
    struct fixture *f = *state;
    const size_t length = batch_encode(&f->batch, f->bytes);
    struct seqsync_batch got = {.seed = 99};

    for (size_t i = 0; i <= length + 1; i++) {
        if (i != length) {
            /* Of its exact size, so that a sanitizer sees a read behind it. */
            uint8_t *cut = malloc(i > 0 ? i : 1);
            memcpy(cut, f->bytes, i);
            assert_non_null(batch_decode(cut, i, &f->decoded, &got));
            free(cut);
        }
    }
    assert_int_equal(got.seed, 99);
}

/* Any one byte changed is refused or gives another batch: no byte is without meaning. */
static void every_byte_counts(void **state)
{
    struct fixture *f = *state;
    const size_t length = batch_encode(&f->batch, f->bytes);
    static uint8_t again[BATCH_BYTES_MAX];
    struct seqsync_batch got;

    for (size_t i = 0; i < length; i++) {
        for (int bit = 0; bit < 8; bit++) {
            f->bytes[i] ^= (uint8_t)(1 << bit);
            if (batch_decode(f->bytes, length, &f->decoded, &got) == NULL) {
                assert_int_equal(batch_encode(&got, again), length);
                assert_memory_equal(again, f->bytes, length);
            }
            f->bytes[i] ^= (uint8_t)(1 << bit);
        }
    }
}

static void digests_tell_batches_apart(void **state)
{
    struct fixture *f = *state;
    const size_t length = batch_encode(&f->batch, f->bytes);
    const uint64_t digest = batch_digest(f->bytes, length);

    assert_int_not_equal(digest, 0);
    assert_int_equal(batch_digest(f->bytes, length), digest);
    for (size_t i = 0; i < length; i++) {
        f->bytes[i] ^= 1;
        assert_int_not_equal(batch_digest(f->bytes, length), digest);
        f->bytes[i] ^= 1;
    }
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(what_was_encoded_is_decoded),
        TEST(the_largest_batch_fits_its_bound),
        TEST(each_limit_has_a_sentence),
        TEST(rectangles_of_masks_are_limited),
        TEST(rectangles_out_of_order_are_called_so),
        TEST(without_context_no_role_is_needed),
        TEST(exchanges_need_masks_for_their_space),
        TEST(a_workload_is_checked_and_encoded),
        TEST(every_truncation_and_a_tail_are_refused),
        TEST(every_byte_counts),
        TEST(digests_tell_batches_apart),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
