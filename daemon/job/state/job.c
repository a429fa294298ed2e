#include "daemon/job/state/job.h"

#include "daemon/host/numa.h"
#include "daemon/job/state/job_state.h"

#include <assert.h>
#include <linux/futex.h>
#include <seqsync/status.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int32_t job_local_index(const struct job *job, uint32_t rank)
{
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (job->local_ranks[i] == rank) {
            return (int32_t)i;
        }
    }
    return -1;
}

int job_numa_node(const struct job *job)
{
    for (uint32_t i = 1; i < job->local_count; i++) {
        if (job->numa_nodes[i] != job->numa_nodes[0]) {
            return NUMA_SPREAD;
        }
    }
    return job->numa_nodes[0];
}

int32_t job_member_of(const struct job *job, uint32_t node)
{
    uint32_t low = 0, high = job->member_count;

    while (low < high) {
        const uint32_t mid = low + (high - low) / 2;
        if (job->members[mid] < node) {
            low = mid + 1;
        } else {
            high = mid;
        }
    }
    return low < job->member_count && job->members[low] == node ? (int32_t)low : -1;
}

void job_set_schema(struct job *job, const struct arena_schema *schema)
{
    if (job->schema.exchanges != NULL) {
        return;
    }
    memcpy(job->exchanges, schema->exchanges, schema->exchange_count * sizeof(job->exchanges[0]));
    memcpy(job->buckets, schema->buckets, schema->bucket_count * sizeof(job->buckets[0]));
    job->schema = *schema;
    job->schema.exchanges = job->exchanges;
    job->schema.formats = job->formats;
    job->schema.buckets = job->buckets;
    job->added_count = schema->exchange_count;
}

int job_add_layers(struct job *job, uint32_t first, const struct seqsync_layer *layer,
                   uint32_t count, char why[ARENA_WHY_MAX])
{
    struct arena_schema before = job->schema;
    bool same = first <= job->added_count;

    before.exchange_count = same ? first : job->added_count;
    if (!arena_layer_check(&before, layer, count, why)) {
        return SEQSYNC_ERR_INVALID;
    }
    if (first == job->added_count) {
        arena_layers_append(job->exchanges, job->formats, first, layer, count);
        job->added_count += count;
    }
    for (uint32_t e = first; same && e < first + count; e++) {
        const struct seqsync_layer other = arena_layer(&job->schema, e);
        same = e < job->added_count && arena_layers_equal(layer, &other);
    }
    if (!same) {
        snprintf(why, ARENA_WHY_MAX, "it adds other layers than the ranks of its node");
    }
    return same ? 0 : SEQSYNC_ERR_SCHEMA_MISMATCH;
}

const char *job_check_batch(struct job *job, const uint8_t *bytes, size_t length,
                            uint32_t exchange_count)
{
    struct batch_room room = {0};
    struct seqsync_batch batch;
    const char *why = batch_decode(bytes, length, &room, &batch);

    if (why == NULL && batch.share_count != 0 && batch.share_count != job->world_size) {
        why = batch_other_shares;
    }
    if (why == NULL) {
        why = batch_check_exchanges(&batch, job->exchanges, exchange_count, &room.why);
    }
    batch_room_clear(&room);
    if (why == room.why.text) {
        job->batch_why = room.why;
        return job->batch_why.text;
    }
    return why;
}

const char *job_set_batch(struct job *job, const uint8_t *bytes, size_t length)
{
    /* Every local rank sends the same batch. */
    if (job->batch != NULL && length == job->batch_length &&
        job->batch_exchanges == job->added_count && memcmp(job->batch, bytes, length) == 0) {
        return NULL;
    }
    const char *why = job_check_batch(job, bytes, length, job->added_count);
    if (why != NULL) {
        return why;
    }
    uint8_t *copy = realloc(job->batch, length);
    if (copy == NULL) {
        return batch_no_memory;
    }
    job->batch = memcpy(copy, bytes, length);
    job->batch_length = length;
    job->batch_exchanges = job->added_count;
    return NULL;
}

/* ---- references ---- */

void job_ref(struct job *job)
{
    job->refs++;
}

void job_unref(struct job *job)
{
    assert(job->refs > 0);
    if (--job->refs == 0) {
        job->destroy(job);
    }
}

/* ---- words ---- */

static void word_raise(uint8_t *at, uint32_t value)
{
    atomic_store_explicit((_Atomic uint32_t *)(void *)at, value, memory_order_release);
    syscall(SYS_futex, at, FUTEX_WAKE, INT32_MAX, NULL, NULL, 0);
}

void job_raise(struct job *job, enum word_kind word, uint32_t id, uint32_t index, uint64_t stamp,
               int64_t count, int32_t value, bool skip)
{
    const struct arena_page *layout = &job->page_layout;
    uint8_t *page = job->page.data;
    const struct arena_inbox *words = &job->inbox_layout;
    uint8_t *inbox = job->step_memory.inbox.data;
    const uint32_t mark = (uint32_t)stamp;

    if (word == WORD_BUCKET_READY) {
        job->step_nonfinite |= skip;
        job->uncounted[id] = count == 0;
    }
    if (page == NULL) {
        return; /* the job failed before its memory was made: the message tells the workers */
    }
    switch (word) {
    case WORD_STATE:
        word_raise(page + layout->state, (uint32_t)value);
        break;
    case WORD_KV_READY:
        word_raise(inbox + words->kv_ready + 4 * ((size_t)id * job->world_size + index),
                   value > 0 ? arena_pass_word(stamp, (uint32_t)value) : mark);
        break;
    case WORD_RETURN_READY: {
        const int32_t local = job_local_index(job, index);
        assert(local >= 0);
        word_raise(inbox + words->return_ready +
                       4 * ((size_t)id * job->local_count + (size_t)local),
                   mark);
        break;
    }
    case WORD_RETURN_FREE:
        word_raise(inbox + words->return_free + 4 * (size_t)id, mark);
        break;
    case WORD_ROUND_READY:
        word_raise(inbox + words->round_ready + 4 * (size_t)id,
                   arena_pass_word(stamp, (uint32_t)value));
        break;
    case WORD_BUCKET_READY: {
        const uint32_t flag = skip ? 1 : 0;
        memcpy(page + layout->bucket_count + 8 * (size_t)id, &count, sizeof(count));
        memcpy(page + layout->bucket_skip + 4 * (size_t)id, &flag, sizeof(flag));
        word_raise(page + layout->bucket_ready + 4 * (size_t)id, mark);
        break;
    }
    case WORD_COLLECTIVE_READY: {
        const int32_t local = job_local_index(job, index);
        assert(local >= 0 && id < WIRE_COLLECT_SLOTS);
        word_raise(page + layout->collective_ready + 4 * ((size_t)local * WIRE_COLLECT_SLOTS + id),
                   mark);
        word_raise(page + layout->collective_last + 4 * (size_t)local, mark);
        break;
    }
    }
}

/* Nobody waits for them: all local ranks have released the exchange. */
void job_clear_words(struct job *job, uint32_t exchange)
{
    const struct arena_inbox *words = &job->inbox_layout;
    uint8_t *inbox = job->step_memory.inbox.data;
    const size_t ranks = 4 * (size_t)job->world_size, locals = 4 * (size_t)job->local_count;

    memset(inbox + words->kv_ready + exchange * ranks, 0, ranks);
    memset(inbox + words->return_ready + exchange * locals, 0, locals);
    memset(inbox + words->return_free + 4 * (size_t)exchange, 0, 4);
}

/* ---- where things are ---- */

size_t job_kv_row_bytes(const struct job *job, uint32_t exchange)
{
    const struct arena_row row = arena_row(&job->schema, exchange);

    return row.k + row.v;
}

size_t job_return_row_bytes(const struct job *job, uint32_t exchange)
{
    const struct arena_row row = arena_row(&job->schema, exchange);

    return row.dk + row.dv;
}

const struct plan_move *job_move(const struct job *job, uint32_t space, uint32_t holder,
                                 uint32_t node)
{
    const struct plan_space *from = &job->plan->spaces[space];
    uint32_t low = 0, high = from->move_count;

    while (low < high) {
        const uint32_t mid = low + (high - low) / 2;
        const struct plan_move *move = &from->moves[mid];
        if (move->holder < holder || (move->holder == holder && move->node < node)) {
            low = mid + 1;
        } else {
            high = mid;
        }
    }
    if (low == from->move_count || from->moves[low].holder != holder ||
        from->moves[low].node != node) {
        return NULL;
    }
    return &from->moves[low];
}

uint32_t job_times(const struct job *job, uint32_t exchange)
{
    return (job->in_berths[exchange] || job->formats[exchange].transient) &&
                   job->exchanges[exchange].forward_only == 0
               ? 2
               : 1;
}

uint32_t job_berth(const struct job *job, uint32_t holder)
{
    const struct step_receive *receives = job->shape.spaces[SEQSYNC_SPACE_TOKENS].receives;
    uint32_t visit = 0;

    while (receives[visit].holder != holder) { /* the engine names only those that are there */
        visit++;
    }
    return visit % job->berths.count;
}

void job_partial_planes(const struct job *job, uint32_t exchange, const struct plan_move *move,
                        float **ret_dk, float **ret_dv)
{
    const uint32_t space = job->exchanges[exchange].space;

    if (job->in_berths[exchange] && move->node == job->host->node) {
        const struct arena_moorings *berths = &job->inbox_layout.berths;
        const uint32_t berth = job_berth(job, move->holder);
        *ret_dk = (float *)(void *)(job->step_memory.inbox.data + arena_berth(berths, berth, 0));
        *ret_dv = (float *)(void *)(job->step_memory.inbox.data + arena_berth(berths, berth, 1));
        return;
    }
    const struct arena_row row = arena_row(&job->schema, exchange);
    const int64_t first = job->move_rows[space][move - job->plan->spaces[space].moves];

    assert(first >= 0);
    uint8_t *dk = job->step_memory.partials + job->partial_offsets[exchange] +
                  (size_t)first * (row.dk + row.dv);
    *ret_dk = (float *)(void *)dk;
    *ret_dv = (float *)(void *)(dk + (size_t)move->rows * row.dk);
}

enum seqsync_dtype job_dtype(const struct job *job, uint32_t bucket)
{
    return arena_bucket_dtype(&job->buckets[bucket]);
}

bool job_is_half(const struct job *job, uint32_t bucket)
{
    const enum seqsync_dtype dtype = job_dtype(job, bucket);

    return dtype == SEQSYNC_BF16 || dtype == SEQSYNC_F16;
}

size_t job_element_bytes(const struct job *job, uint32_t bucket)
{
    return arena_bucket_element_bytes(&job->buckets[bucket]);
}

size_t job_bucket_bytes(const struct job *job, uint32_t bucket)
{
    return job->buckets[bucket].elements * job_element_bytes(job, bucket);
}

size_t job_partial_element_bytes(const struct job *job, uint32_t bucket)
{
    return job_is_half(job, bucket) ? sizeof(float) : job_element_bytes(job, bucket);
}

uint8_t *job_bucket_data(const struct job *job, uint8_t *segment, uint32_t bucket, size_t element)
{
    size_t offset = 0;
    const bool ok = arena_bucket_offset(&job->schema, bucket, &offset);

    assert(ok);
    return segment + offset + element * job_element_bytes(job, bucket);
}

bool job_makes_partial(const struct job *job, uint32_t bucket)
{
    const bool replicated = job->buckets[bucket].role == SEQSYNC_REPLICATED;

    return job_is_half(job, bucket) || (!replicated && job->local_count > 1);
}

uint8_t *job_bucket_partial(const struct job *job, uint32_t bucket, size_t element)
{
    if (!job_makes_partial(job, bucket)) {
        /* The only rank of the node; or, of a replicated bucket, rank 0, which is the first. */
        return job_bucket_data(job, job->gradients[0].data, bucket, element);
    }
    return job->bucket_partials + job->bucket_offsets[bucket] +
           element * job_partial_element_bytes(job, bucket);
}

/* ---- wire formats ---- */

bool job_is_encoded(const struct job *job, uint32_t bucket)
{
    return job->member_count > 1 && job->buckets[bucket].wire != SEQSYNC_WIRE_EXACT;
}

bool job_result_is_encoded(const struct job *job, uint32_t bucket)
{
    return job_is_encoded(job, bucket) &&
           !(job_is_half(job, bucket) && job_codec(job, bucket) == CODEC_BF16);
}

enum codec job_codec(const struct job *job, uint32_t bucket)
{
    _Static_assert((int)CODEC_F32 == (int)SEQSYNC_WIRE_EXACT &&
                       (int)CODEC_BF16 == (int)SEQSYNC_WIRE_BF16 &&
                       (int)CODEC_INT8 == (int)SEQSYNC_WIRE_INT8,
                   "formats count alike");
    return (enum codec)job->buckets[bucket].wire;
}

size_t job_wire_bytes(const struct job *job, uint32_t bucket, size_t elements)
{
    return job_is_encoded(job, bucket) ? codec_bytes(job_codec(job, bucket), elements)
                                       : elements * job_partial_element_bytes(job, bucket);
}
