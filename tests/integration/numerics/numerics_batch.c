#include "tests/integration/numerics/numerics.h"

#include <seqsync/plan.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/*
 * The small model has layers of each kind of mask: that of the sequence, a window, rectangles.
 * Heads that no rank count of the tests divides, groups of several sizes, and two that are uneven.
 * The long model is narrow, for the sake of the reference.
 */
static const struct model models[] = {
    {.name = "small",
     .exchange_count = 5,
     .exchanges = {{2, 2, 16, SEQSYNC_SPACE_TOKENS},
                   {4, 2, 8, SEQSYNC_SPACE_TOKENS},
                   {3, 1, 5, SEQSYNC_SPACE_TOKENS_2},
                   {5, 3, 4, SEQSYNC_SPACE_TOKENS_3},
                   {2, 2, 8, SEQSYNC_SPACE_CONTEXT}},
     .plain_count = NUMERICS_PLAIN},
    {.name = "long",
     .exchange_count = 3,
     .exchanges = {{3, 1, 5, SEQSYNC_SPACE_TOKENS},
                   {1, 1, 8, SEQSYNC_SPACE_TOKENS},
                   {5, 3, 4, SEQSYNC_SPACE_CONTEXT}},
     .plain_count = NUMERICS_PLAIN},
    {.name = "tiny", .exchange_count = 1, .exchanges = {{2, 1, 3, SEQSYNC_SPACE_TOKENS}}},
};

static const struct seqsync_bucket_shape plain_buckets[NUMERICS_PLAIN] = {
    {.elements = 1, .role = SEQSYNC_PARTIAL},
    {.elements = 1003, .role = SEQSYNC_PARTIAL},
    {.elements = 77, .role = SEQSYNC_REPLICATED},
};

static const int64_t small_lengths[] = {1, 2, 3, 5, 127};
static const int64_t long_lengths[] = {1021, 4093, 4096};

const struct model *model_find(const char *name)
{
    for (size_t i = 0; i < sizeof(models) / sizeof(models[0]); i++) {
        if (strcmp(models[i].name, name) == 0) {
            return &models[i];
        }
    }
    return NULL;
}

int32_t heads_width(const struct heads *heads)
{
    return heads->heads * heads->head_dim;
}

int32_t heads_width_kv(const struct heads *heads)
{
    return heads->heads_kv * heads->head_dim;
}

uint32_t model_buckets(const struct model *model,
                       struct seqsync_bucket_shape ret[NUMERICS_PLAIN + 1])
{
    struct seqsync_bucket_shape weights = {.role = SEQSYNC_PARTIAL};

    for (uint32_t e = 0; e < model->exchange_count; e++) {
        weights.elements += (uint64_t)(heads_width(&model->exchanges[e]) +
                                       2 * heads_width_kv(&model->exchanges[e]));
    }
    memcpy(ret, plain_buckets, model->plain_count * sizeof(*ret));
    ret[model->plain_count] = weights;
    return model->plain_count + 1;
}

void *zeros(size_t count, size_t size)
{
    void *memory = calloc(count + 1, size);

    if (memory == NULL) {
        fprintf(stderr, "out of memory\n");
        exit(1);
    }
    return memory;
}

float uniform(uint64_t seed, uint64_t stream, uint64_t counter)
{
    return (float)(int32_t)(seqsync_random_u64(seed, stream, counter) >> 40) * 0x1p-23f - 1.0f;
}

void fill(uint64_t seed, enum numerics_stream stream, int64_t global, int32_t count, float *ret)
{
    for (int32_t i = 0; i < count; i++) {
        ret[i] = uniform(seed, stream, (uint64_t)global * NUMERICS_WIDTH_MAX + (uint64_t)i);
    }
}

/* Drawn once for a token, and mixed for each of its elements: they are millions. */
void plain_add(uint64_t seed, uint32_t bucket, int64_t token, double times, uint64_t count,
               double *sum)
{
    uint64_t x = seqsync_random_u64(seed, STREAM_BUCKET + bucket, (uint64_t)token);

    for (uint64_t i = 0; i < count; i++) {
        x = x * UINT64_C(6364136223846793005) + UINT64_C(1442695040888963407);
        sum[i] += times * ((double)(int32_t)(x >> 40) * 0x1p-23 - 1);
    }
}

static uint64_t draw(uint64_t seed, uint64_t counter, uint64_t bound)
{
    return seqsync_random_u64(seed, STREAM_SHAPE, counter) % bound;
}

static void batch_init(struct batch *ret, uint64_t seed, uint32_t count)
{
    memset(ret, 0, sizeof(*ret));
    ret->batch = (struct seqsync_batch){.size = sizeof(ret->batch),
                                        .sequences = ret->sequences,
                                        .sequence_count = count,
                                        .context_role = SEQSYNC_SHARDED,
                                        .seed = seed};
    for (uint32_t i = 0; i < count; i++) {
        ret->sequences[i].mask = SEQSYNC_MASK_FULL;
    }
}

static void batch_lay(struct batch *batch)
{
    for (uint32_t i = 0; i < batch->batch.sequence_count; i++) {
        const struct seqsync_sequence *sequence = &batch->sequences[i];
        batch->offsets[i + 1] = batch->offsets[i] + sequence->tokens;
        batch->context_offsets[i + 1] = batch->context_offsets[i] + sequence->context_tokens;
    }
}

/* Masks of the small model's other layers: a window into the past, and bands of queries that see
 * their own band and nothing else. */
static void add_masks(struct batch *batch)
{
    uint32_t count = 0;

    for (uint32_t i = 0; i < batch->batch.sequence_count; i++) {
        const int64_t tokens = batch->sequences[i].tokens;
        const int64_t band = tokens / NUMERICS_BANDS + 1;
        batch->masks[SEQSYNC_SPACE_TOKENS_2][i] =
            (struct seqsync_mask_shape){.window_left = tokens / 5, .mask = SEQSYNC_MASK_WINDOW};
        struct seqsync_mask_shape *bands = &batch->masks[SEQSYNC_SPACE_TOKENS_3][i];
        *bands =
            (struct seqsync_mask_shape){.first_rectangle = count, .mask = SEQSYNC_MASK_RECTANGLES};
        for (int64_t at = 0; at < tokens; at += band) {
            const int64_t end = at + band < tokens ? at + band : tokens;
            batch->rectangles[count++] = (struct seqsync_rectangle){
                .q_first = at, .q_end = end, .k_first = at, .k_end = end};
            bands->rectangle_count++;
        }
    }
    batch->batch.masks[SEQSYNC_SPACE_TOKENS_2] = batch->masks[SEQSYNC_SPACE_TOKENS_2];
    batch->batch.masks[SEQSYNC_SPACE_TOKENS_3] = batch->masks[SEQSYNC_SPACE_TOKENS_3];
    batch->batch.rectangles = batch->rectangles;
    batch->batch.rectangle_count = count;
}

void batch_draw(struct batch *ret, uint64_t seed, int64_t tokens_max)
{
    const uint32_t count =
        draw(seed, 0, 6) < 3 ? 1 : 1 + (uint32_t)draw(seed, 1, NUMERICS_SEQUENCES_MAX);
    const uint64_t counted = draw(seed, 5, 8);

    batch_init(ret, seed, count);
    ret->batch.placement = (uint32_t)draw(seed, 2, 3);
    ret->batch.context_role = draw(seed, 3, 2) ? SEQSYNC_SHARDED : SEQSYNC_REPLICATED;
    ret->counted = counted < 2   ? (enum numerics_counted)counted
                   : counted < 5 ? COUNTED_MOST
                                 : COUNTED_ALL;
    for (uint32_t i = 0; i < count; i++) {
        struct seqsync_sequence *sequence = &ret->sequences[i];
        /* Half of them short: fewer tokens than ranks, single tokens. */
        const int64_t bound = draw(seed, 10 + i, 2) ? tokens_max / count : 9;
        sequence->tokens = 1 + (int64_t)draw(seed, 30 + i, (uint64_t)(bound > 1 ? bound : 1));
        sequence->context_tokens = 1 + (int64_t)draw(seed, 50 + i, 20);
        sequence->mask = SEQSYNC_MASK_FULL + (uint32_t)draw(seed, 70 + i, 3);
        if (sequence->mask == SEQSYNC_MASK_WINDOW) {
            sequence->window_left = (int64_t)draw(seed, 90 + i, (uint64_t)sequence->tokens + 3);
            sequence->window_right = draw(seed, 110 + i, 2) ? 0 : (int64_t)draw(seed, 130 + i, 40);
        }
    }
    add_masks(ret);
    batch_lay(ret);
}

void batch_one(struct batch *ret, uint64_t seed, int64_t tokens, int64_t window)
{
    batch_init(ret, seed, 1);
    ret->counted = COUNTED_ALL;
    ret->sequences[0].tokens = tokens;
    ret->sequences[0].mask = window > 0 ? SEQSYNC_MASK_WINDOW : SEQSYNC_MASK_CAUSAL;
    ret->sequences[0].window_left = window;
    batch_lay(ret);
}

uint32_t table_rows(const struct model *model)
{
    return NUMERICS_LAYOUTS * (strcmp(model->name, "long") == 0
                                   ? sizeof(long_lengths) / sizeof(long_lengths[0])
                                   : sizeof(small_lengths) / sizeof(small_lengths[0]));
}

/* Cuts @tokens into @count documents of uneven lengths. */
static void cut(struct batch *batch, int64_t tokens, uint32_t count)
{
    int64_t left = tokens - count; /* beyond the one that each has */

    for (uint32_t i = 0; i < count; i++) {
        const int64_t more =
            i + 1 == count ? left
                           : (int64_t)draw(batch->batch.seed, 200 + i, (uint64_t)(left / 2 + 1));
        batch->sequences[i].tokens = 1 + more;
        left -= more;
    }
}

void batch_row(struct batch *ret, const struct model *model, uint32_t row)
{
    const bool is_long = strcmp(model->name, "long") == 0;
    const int64_t tokens = (is_long ? long_lengths : small_lengths)[row / NUMERICS_LAYOUTS];
    const uint32_t layout = row % NUMERICS_LAYOUTS;
    const uint64_t seed = (is_long ? 20000 : 10000) + row;
    const uint32_t count = layout < 3    ? 1
                           : tokens < 9  ? (uint32_t)(tokens + 1) / 2
                           : layout == 3 ? 7
                                         : NUMERICS_SEQUENCES_MAX;

    batch_init(ret, seed, count);
    ret->counted = row % 2 ? COUNTED_MOST : COUNTED_ALL;
    cut(ret, tokens, count);
    for (uint32_t i = 0; i < count; i++) {
        struct seqsync_sequence *sequence = &ret->sequences[i];
        sequence->context_tokens = i % 3 == 2 ? 0 : 1 + (int64_t)draw(seed, 50 + i, 20);
        sequence->mask = layout < 3    ? SEQSYNC_MASK_FULL + layout
                         : layout == 3 ? (uint32_t)SEQSYNC_MASK_FULL
                                       : SEQSYNC_MASK_FULL + i % 3;
        if (sequence->mask == SEQSYNC_MASK_WINDOW) {
            sequence->window_left = (int64_t)draw(seed, 90 + i, (uint64_t)sequence->tokens / 4 + 3);
            sequence->window_right = i % 2 ? 0 : (int64_t)draw(seed, 130 + i, 40);
        }
    }
    add_masks(ret);
    batch_lay(ret);
}

static uint32_t sequence_of(const int64_t *offsets, int64_t global)
{
    uint32_t i = 0;

    while (offsets[i + 1] <= global) {
        i++;
    }
    return i;
}

int64_t batch_tokens(const struct batch *batch)
{
    return batch->offsets[batch->batch.sequence_count];
}

int64_t batch_keys(const struct batch *batch, uint32_t space)
{
    return space == SEQSYNC_SPACE_CONTEXT ? batch->context_offsets[batch->batch.sequence_count]
                                          : batch_tokens(batch);
}

bool batch_sees(const struct batch *batch, uint32_t space, int64_t query, int64_t key)
{
    const uint32_t sequence = sequence_of(batch->offsets, query);
    const struct seqsync_sequence *s = &batch->sequences[sequence];

    if (space == SEQSYNC_SPACE_CONTEXT) {
        return sequence_of(batch->context_offsets, key) == sequence;
    }
    if (sequence_of(batch->offsets, key) != sequence) {
        return false;
    }
    const int64_t offset = batch->offsets[sequence];
    if (space == SEQSYNC_SPACE_TOKENS_2) {
        return key >= query - batch->masks[space][sequence].window_left && key <= query;
    }
    if (space == SEQSYNC_SPACE_TOKENS_3) {
        const int64_t band = s->tokens / NUMERICS_BANDS + 1;
        return (query - offset) / band == (key - offset) / band;
    }
    switch (s->mask) {
    case SEQSYNC_MASK_CAUSAL:
        return key <= query;
    case SEQSYNC_MASK_WINDOW:
        return key >= query - s->window_left && key <= query + s->window_right;
    default:
        return true;
    }
}

void batch_key_range(const struct batch *batch, uint32_t space, int64_t query, int64_t *ret_first,
                     int64_t *ret_end)
{
    const uint32_t sequence = sequence_of(batch->offsets, query);
    const int64_t *offsets =
        space == SEQSYNC_SPACE_CONTEXT ? batch->context_offsets : batch->offsets;

    *ret_first = offsets[sequence];
    *ret_end = offsets[sequence + 1];
}

bool batch_counts(const struct batch *batch, int64_t token)
{
    switch (batch->counted) {
    case COUNTED_NONE:
        return false;
    case COUNTED_FIRST:
        return token == 0;
    case COUNTED_MOST:
        return token == 0 ||
               seqsync_random_u64(batch->batch.seed, STREAM_COUNTED, (uint64_t)token) % 3 != 0;
    default:
        return true;
    }
}

int64_t batch_counted(const struct batch *batch)
{
    int64_t count = 0;

    for (int64_t token = 0; token < batch_tokens(batch); token++) {
        count += batch_counts(batch, token);
    }
    return count;
}
