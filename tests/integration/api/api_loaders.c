/* loaders: each of four ranks describes only its own samples, and seqsync_batch_gather() joins
 * them. Rank 1 has none, and rank 2 gives no bands for its rectangles. */
#include "tests/integration/api/api_worker.h"

#include <stdlib.h>
#include <string.h>

enum { RANKS = 4, TOKENS = 10 + 20 + 30 + 40 + 50 };

static const struct seqsync_sequence samples[] = {
    {.tokens = 10, .sample_id = 1, .mask = SEQSYNC_MASK_CAUSAL},
    {.tokens = 20, .sample_id = 2, .rectangle_count = 1, .mask = SEQSYNC_MASK_RECTANGLES},
    {.tokens = 30, .sample_id = 3, .rectangle_count = 1, .mask = SEQSYNC_MASK_RECTANGLES},
    {.tokens = 40, .context_tokens = 7, .sample_id = 4, .mask = SEQSYNC_MASK_FULL},
    {.tokens = 50, .sample_id = 5, .rectangle_count = 1, .mask = SEQSYNC_MASK_RECTANGLES}};
static const struct seqsync_mask_shape masks[] = {
    {.mask = SEQSYNC_MASK_FULL},
    {.mask = SEQSYNC_MASK_FULL},
    {.mask = SEQSYNC_MASK_FULL},
    {.rectangle_count = 1, .mask = SEQSYNC_MASK_RECTANGLES},
    {.mask = SEQSYNC_MASK_FULL}};
static const struct seqsync_rectangle rectangles[] = {
    {0, 20, 0, 20}, {0, 30, 0, 3}, {0, 40, 0, 40}};
static const struct seqsync_band bands[] = {
    {SEQSYNC_BAND_NONE_LOW, 0}, {SEQSYNC_BAND_NONE_LOW, SEQSYNC_BAND_NONE_HIGH}, {0, 0}};

/* Of each rank: its first sample, and its one rectangle. */
static const uint32_t first_sample[RANKS + 1] = {0, 2, 2, 3, 5};
static const uint32_t rectangle_of[RANKS] = {0, 0, 1, 2};

static struct seqsync_batch own_batch(int32_t rank)
{
    const uint32_t first = first_sample[rank];

    return (struct seqsync_batch){.size = sizeof(struct seqsync_batch),
                                  .sequences = samples + first,
                                  .sequence_count = first_sample[rank + 1] - first,
                                  .context_role = rank == 3 ? SEQSYNC_REPLICATED : 0,
                                  .rectangle_count = rank != 1,
                                  .seed = 5,
                                  .content_digest = 100 + (uint64_t)rank,
                                  .rectangles = rectangles + rectangle_of[rank],
                                  .masks[SEQSYNC_SPACE_TOKENS_3] = masks + first,
                                  .bands = rank != 2 ? bands + rectangle_of[rank] : NULL};
}

static void expect_refused(const struct seqsync_batch *own, const char *text)
{
    struct seqsync_batch *batch = NULL;

    expect(seqsync_batch_gather(session, own, &batch, NULL) == SEQSYNC_ERR_INVALID);
    if (batch != NULL || strstr(seqsync_session_error(session), text) == NULL) {
        die("\"%s\" lacks \"%s\"", seqsync_session_error(session), text);
    }
}

static void mistakes_fail_on_all_ranks(int32_t rank)
{
    enum { TOO_MANY = SEQSYNC_SEQUENCES_MAX / RANKS + 1 };
    struct seqsync_sequence *many = allocate(TOO_MANY, sizeof(*many));
    struct seqsync_batch own = own_batch(rank);

    own.sequences = rank == 2 ? many : own.sequences;
    expect_refused(&own, rank == 2 ? "tokens is 0" : "rank 2");
    own = own_batch(rank);
    own.masks[SEQSYNC_SPACE_TOKENS_3] = rank == 3 ? NULL : own.masks[SEQSYNC_SPACE_TOKENS_3];
    expect_refused(&own, "masks[3] is NULL on rank 3");
    own = (struct seqsync_batch){.size = sizeof(own), .sequences = many};
    expect_refused(&own, "give 0 sequences");
    for (own.sequence_count = 0; own.sequence_count < TOO_MANY; own.sequence_count++) {
        many[own.sequence_count] = samples[0];
    }
    expect_refused(&own, "give 65540 sequences, but a batch must have 1 to 65536");
    free(many);
}

/* A token's id is 1000 times its sample's, plus its position. */
static void ids_arrive_by_global_index(struct seqsync_step *step, const struct seqsync_batch *own,
                                       const int64_t *counts)
{
    int64_t own_ids[TOKENS];
    int64_t ids[TOKENS];
    int64_t global[TOKENS];
    int64_t position[TOKENS];
    uint32_t sequence[TOKENS];
    int64_t count = 0;

    for (uint32_t s = 0; s < own->sequence_count; s++) {
        for (int64_t i = 0; i < own->sequences[s].tokens; i++) {
            own_ids[count++] = 1000 * (int64_t)own->sequences[s].sample_id + i;
        }
    }
    must(seqsync_all_gather(session, NULL, own_ids, ids, counts, NULL, SEQSYNC_I64));
    seqsync_step_indices(step, global, position, sequence, NULL);
    for (int64_t row = 0; row < seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS); row++) {
        expect(ids[global[row]] == 1000 * ((int64_t)sequence[row] + 1) + position[row]);
    }
}

void run_loaders(const int64_t *args)
{
    const int32_t rank = seqsync_session_rank(session);
    const struct seqsync_layer layer = {.size = sizeof(layer),
                                        .shape = {.heads_kv = 1, .head_dim = 8}};
    struct seqsync_batch *batch;
    struct seqsync_step *step;
    int64_t counts[RANKS];

    (void)args;
    expect(seqsync_session_world_size(session) == RANKS);
    const struct seqsync_batch own = own_batch(rank);
    must(seqsync_session_add_layers(session, &layer, 1, NULL));
    mistakes_fail_on_all_ranks(rank);
    must(seqsync_batch_gather(session, &own, &batch, counts));
    expect(batch->sequence_count == 5 && batch->rectangle_count == 3 && batch->seed == 5);
    expect(batch->context_role == SEQSYNC_REPLICATED && batch->content_digest != 0);
    expect(batch->masks[SEQSYNC_SPACE_TOKENS_2] == NULL);
    expect(batch->masks[SEQSYNC_SPACE_TOKENS_3][3].first_rectangle == 2);
    expect(memcmp(batch->bands, bands, sizeof(bands)) == 0);
    must(seqsync_step_begin(session, batch, &step));
    seqsync_batch_free(batch);
    int64_t area = seqsync_step_area(step, SEQSYNC_SPACE_TOKENS);
    must(seqsync_all_reduce(session, &area, 1, SEQSYNC_I64, SEQSYNC_SUM));
    expect(area == 10 * 11 / 2 + 20 * 21 / 2 + 30 * 3 + 40 * 40 + 40);
    ids_arrive_by_global_index(step, &own, counts);
    must(seqsync_step_commit(step, NULL, NULL));
}
