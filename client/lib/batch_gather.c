/* Joins the batches of all ranks: one all-gather of their sizes, then one for each list. */
#include "client/lib/session_private.h"

#include "client/lib/sized.h"
#include "proto/batch.h"

#include <stdlib.h>

#define DIGEST_STREAM UINT64_C(0x6c6f6164657273)

/* The arrays of a batch. */
enum list { LIST_SEQUENCES, LIST_MASKS_2, LIST_MASKS_3, LIST_RECTANGLES, LIST_BANDS, LISTS_N };

static const size_t entry_bytes[LISTS_N] = {
    sizeof(struct seqsync_sequence), sizeof(struct seqsync_mask_shape),
    sizeof(struct seqsync_mask_shape), sizeof(struct seqsync_rectangle),
    sizeof(struct seqsync_band)};

/* Of one rank's batch. It is sent as 64-bit words, as the lists are. */
struct summary {
    int64_t is_valid;
    int64_t entries[LISTS_N]; /* 0 for a list that is NULL */
    int64_t tokens;
    uint64_t context_role;
    uint64_t content_digest;
};

struct gather {
    struct seqsync_session *session;
    struct seqsync_batch own;
    struct summary *summaries;  /* [world_size], as are the next two */
    int64_t *counts;            /* arguments of an all-gather */
    struct seqsync_view *views; /* likewise */
    int64_t entries[LISTS_N];   /* of all ranks */
    void *lists[LISTS_N];       /* of the result */
};

/* Reads and checks @batch. If it is invalid, the summary says so and the session has the reason. */
static struct summary summarize(struct gather *gather, const struct seqsync_batch *batch,
                                bool has_ret)
{
    struct seqsync_session *session = gather->session;
    const struct seqsync_batch *own = &gather->own;
    struct summary summary = {.is_valid = 0};
    struct batch_why why;

    if (batch == NULL || !has_ret) {
        (void)seqsync__fail(session, SEQSYNC_ERR_INVALID, "seqsync_batch_gather: %s is NULL",
                            batch == NULL ? "own" : "ret");
        return summary;
    }
    if (!sized_read(SIZED_BATCH, &gather->own, batch, session->text, sizeof(session->text))) {
        return summary;
    }
    if (own->sequence_count == 0) {
        return (struct summary){.is_valid = 1};
    }
    if (batch_check(own, &why) != NULL) {
        (void)seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s", why.text);
        return summary;
    }
    summary = (struct summary){
        .is_valid = 1,
        .entries = {own->sequence_count,
                    own->masks[SEQSYNC_SPACE_TOKENS_2] != NULL ? own->sequence_count : 0,
                    own->masks[SEQSYNC_SPACE_TOKENS_3] != NULL ? own->sequence_count : 0,
                    own->rectangle_count, own->bands != NULL ? own->rectangle_count : 0},
        .context_role = own->context_role,
        .content_digest = own->content_digest};
    for (uint32_t i = 0; i < own->sequence_count; i++) {
        summary.tokens += own->sequences[i].tokens;
    }
    return summary;
}

static int total_check(const struct gather *gather, const char *what, int64_t total, int64_t least,
                       int64_t most)
{
    if (total >= least && total <= most) {
        return 0;
    }
    return seqsync__fail(gather->session, SEQSYNC_ERR_INVALID,
                         "seqsync_batch_gather: all ranks together give %lld %s, but a batch must "
                         "have %lld to %lld",
                         (long long)total, what, (long long)least, (long long)most);
}

/* Adds up the summaries. The result is the same on all ranks. */
static int summaries_check(struct gather *gather)
{
    struct seqsync_session *session = gather->session;
    const int64_t *entries = gather->entries;

    if (!gather->summaries[session->rank].is_valid) {
        return SEQSYNC_ERR_INVALID;
    }
    for (int32_t rank = 0; rank < session->world_size; rank++) {
        if (!gather->summaries[rank].is_valid) {
            return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                                 "seqsync_batch_gather: the arguments of rank %d are invalid; its "
                                 "own error message says why",
                                 rank);
        }
        for (int list = 0; list < LISTS_N; list++) {
            gather->entries[list] += gather->summaries[rank].entries[list];
        }
    }
    for (int32_t rank = 0; rank < session->world_size; rank++) {
        const int64_t *given = gather->summaries[rank].entries;
        for (int list = LIST_MASKS_2; list <= LIST_MASKS_3; list++) {
            if (entries[list] > 0 && given[list] != given[LIST_SEQUENCES]) {
                return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                                     "seqsync_batch_gather: masks[%d] is NULL on rank %d, but "
                                     "other ranks give it",
                                     list - LIST_MASKS_2 + SEQSYNC_SPACE_TOKENS_2, rank);
            }
        }
    }
    const int r =
        total_check(gather, "sequences", entries[LIST_SEQUENCES], 1, SEQSYNC_SEQUENCES_MAX);
    return r != 0 ? r
                  : total_check(gather, "rectangles", entries[LIST_RECTANGLES], 0,
                                SEQSYNC_RECTANGLES_MAX);
}

/* The result and its lists, in one allocation. NULL if there is no memory. */
static struct seqsync_batch *result_new(struct gather *gather)
{
    int64_t *entries = gather->entries;
    size_t bytes = sizeof(struct seqsync_batch);

    entries[LIST_BANDS] = entries[LIST_BANDS] > 0 ? entries[LIST_RECTANGLES] : 0;
    for (int list = 0; list < LISTS_N; list++) {
        bytes += (size_t)entries[list] * entry_bytes[list];
    }
    struct seqsync_batch *batch = calloc(1, bytes);
    if (batch == NULL) {
        return NULL;
    }
    char *next = (char *)(batch + 1);
    for (int list = 0; list < LISTS_N; list++) {
        gather->lists[list] = entries[list] > 0 ? next : NULL;
        next += (size_t)entries[list] * entry_bytes[list];
    }
    struct seqsync_band *bands = gather->lists[LIST_BANDS];
    for (int64_t i = 0; i < entries[LIST_BANDS]; i++) { /* for the ranks that give none */
        bands[i] = (struct seqsync_band){SEQSYNC_BAND_NONE_LOW, SEQSYNC_BAND_NONE_HIGH};
    }
    *batch = gather->own;
    batch->sequence_count = (uint32_t)entries[LIST_SEQUENCES];
    batch->rectangle_count = (uint32_t)entries[LIST_RECTANGLES];
    batch->sequences = gather->lists[LIST_SEQUENCES];
    batch->masks[SEQSYNC_SPACE_TOKENS_2] = gather->lists[LIST_MASKS_2];
    batch->masks[SEQSYNC_SPACE_TOKENS_3] = gather->lists[LIST_MASKS_3];
    batch->rectangles = gather->lists[LIST_RECTANGLES];
    batch->bands = bands;
    return batch;
}

static int gather_list(const struct gather *gather, int list)
{
    const struct seqsync_batch *own = &gather->own;
    const void *const from[LISTS_N] = {own->sequences, own->masks[SEQSYNC_SPACE_TOKENS_2],
                                       own->masks[SEQSYNC_SPACE_TOKENS_3], own->rectangles,
                                       own->bands};
    const int64_t words = (int64_t)(entry_bytes[list] / sizeof(int64_t));
    int64_t first = 0;

    if (gather->lists[list] == NULL) {
        return 0;
    }
    for (int32_t rank = 0; rank < gather->session->world_size; rank++) {
        const int64_t *entries = gather->summaries[rank].entries;
        gather->counts[rank] = entries[list] * words;
        gather->views[rank] = seqsync_view_range(first * words, gather->counts[rank]);
        first += entries[list == LIST_BANDS ? LIST_RECTANGLES : list];
    }
    return seqsync_all_gather(gather->session, NULL, from[list], gather->lists[list],
                              gather->counts, gather->views, SEQSYNC_I64);
}

/* Makes the masks of sequence @i refer to rectangles that now begin at @first_rectangle. */
static void shift_masks(const struct gather *gather, int64_t i, int64_t first_rectangle)
{
    struct seqsync_sequence *sequences = gather->lists[LIST_SEQUENCES];

    if (sequences[i].mask == SEQSYNC_MASK_RECTANGLES) {
        sequences[i].first_rectangle += first_rectangle;
    }
    for (int list = LIST_MASKS_2; list <= LIST_MASKS_3; list++) {
        struct seqsync_mask_shape *masks = gather->lists[list];
        if (masks != NULL && masks[i].mask == SEQSYNC_MASK_RECTANGLES) {
            masks[i].first_rectangle += first_rectangle;
        }
    }
}

static void result_finish(const struct gather *gather, struct seqsync_batch *batch,
                          int64_t *ret_tokens)
{
    int64_t sequence = 0;
    int64_t first_rectangle = 0;

    batch->content_digest = 0;
    for (int32_t rank = 0; rank < gather->session->world_size; rank++) {
        const struct summary *summary = &gather->summaries[rank];
        for (int64_t i = 0; i < summary->entries[LIST_SEQUENCES]; i++) {
            shift_masks(gather, sequence++, first_rectangle);
        }
        first_rectangle += summary->entries[LIST_RECTANGLES];
        if (batch->context_role == 0) {
            batch->context_role = (uint32_t)summary->context_role;
        }
        if (summary->content_digest != 0) {
            batch->content_digest =
                seqsync_random_u64(batch->content_digest, DIGEST_STREAM, summary->content_digest);
        }
        if (ret_tokens != NULL) {
            ret_tokens[rank] = summary->tokens;
        }
    }
}

static int gather_run(struct gather *gather, const struct seqsync_batch *own,
                      struct seqsync_batch **ret, int64_t *ret_tokens)
{
    struct seqsync_session *session = gather->session;
    const struct summary summary = summarize(gather, own, ret != NULL);

    for (int32_t rank = 0; rank < session->world_size; rank++) {
        gather->counts[rank] = sizeof(summary) / sizeof(int64_t);
    }
    int r = seqsync_all_gather(session, NULL, &summary, gather->summaries, gather->counts, NULL,
                               SEQSYNC_I64);
    r = r != 0 ? r : summaries_check(gather);
    if (r != 0 || ret == NULL) {
        return r;
    }
    struct seqsync_batch *batch = result_new(gather);
    if (batch == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    for (int list = 0; r == 0 && list < LISTS_N; list++) {
        r = gather_list(gather, list);
    }
    if (r != 0) {
        free(batch);
        return r;
    }
    result_finish(gather, batch, ret_tokens);
    *ret = batch;
    return 0;
}

int seqsync_batch_gather(struct seqsync_session *session, const struct seqsync_batch *own,
                         struct seqsync_batch **ret, int64_t *ret_tokens)
{
    struct gather gather = {.session = session};
    int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    const size_t ranks = (size_t)session->world_size;
    gather.summaries = calloc(ranks, sizeof(*gather.summaries));
    gather.counts = calloc(ranks, sizeof(*gather.counts));
    gather.views = calloc(ranks, sizeof(*gather.views));
    r = gather.summaries != NULL && gather.counts != NULL && gather.views != NULL
            ? gather_run(&gather, own, ret, ret_tokens)
            : seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    free(gather.summaries);
    free(gather.counts);
    free(gather.views);
    return r;
}

struct seqsync_batch *seqsync_batch_free(struct seqsync_batch *batch)
{
    free(batch);
    return NULL;
}
