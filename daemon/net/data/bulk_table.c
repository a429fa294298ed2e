#include "daemon/net/data/bulk_table.h"

#include "daemon/base/err.h"
#include "daemon/math/copy.h"
#include "daemon/net/data/bulk_message.h"
#include "daemon/runtime/loop.h"

#include <stdlib.h>
#include <string.h>

int bulk_table_init(struct bulk_table *table)
{
    memset(table->buckets, 0, sizeof(table->buckets));
    pthread_mutex_init(&table->lock, NULL);
    pthread_cond_init(&table->idle, NULL);
    return 0;
}

static void entry_free(struct bulk_entry *entry)
{
    if (entry != NULL) {
        free(entry->report);
        bulk_message_free(entry->message);
        free(entry);
    }
}

void bulk_table_deinit(struct bulk_table *table)
{
    for (uint32_t b = 0; b < BULK_TABLE_BUCKETS; b++) {
        for (struct bulk_entry *entry = table->buckets[b], *next; entry != NULL; entry = next) {
            next = entry->next;
            entry_free(entry);
        }
    }
    pthread_cond_destroy(&table->idle);
    pthread_mutex_destroy(&table->lock);
}

static bool key_equal(const struct bulk_key *a, const struct bulk_key *b)
{
    return a->job == b->job && a->id == b->id && a->part == b->part && a->piece == b->piece &&
           a->kind == b->kind && a->node == b->node;
}

static struct bulk_entry **table_slot(struct bulk_table *table, const struct bulk_key *key)
{
    uint64_t hash = key->job * UINT64_C(0x9E3779B97F4A7C15);

    hash ^= ((uint64_t)key->piece << 48) ^ ((uint64_t)key->id << 32) ^ ((uint64_t)key->part << 16) ^
            ((uint64_t)key->kind << 12) ^ key->node;
    hash *= UINT64_C(0xD6E8FEB86659FD93);
    hash ^= hash >> 32;
    struct bulk_entry **slot = &table->buckets[hash % BULK_TABLE_BUCKETS];
    while (*slot != NULL && !key_equal(&(*slot)->key, key)) {
        slot = &(*slot)->next;
    }
    return slot;
}

static void entry_wait_idle(struct bulk_table *table, const struct bulk_entry *entry)
{
    while (entry->busy > 0) {
        pthread_cond_wait(&table->idle, &table->lock);
    }
}

/* @message: for the entry, or NULL; freed if it is not needed. */
static int table_expect(struct bulk_table *table, const struct bulk_key *key, uint64_t generation,
                        uint64_t step, const struct bulk_piece *pieces, uint32_t piece_count,
                        struct bulk_message *message, bool at_most)
{
    struct bulk_entry *made = calloc(1, sizeof(*made));
    struct bulk_report *report = calloc(1, sizeof(*report));

    if (made == NULL || report == NULL) {
        free(made);
        free(report);
        bulk_message_free(message);
        return err_origin(-ENOMEM);
    }
    pthread_mutex_lock(&table->lock);
    struct bulk_entry **slot = table_slot(table, key);
    struct bulk_entry *entry = *slot;
    if (entry == NULL) {
        entry = made;
        made = NULL;
        *slot = entry;
    } else {
        entry_wait_idle(table, entry);
        if (entry->report != NULL) {
            free(report);
            report = entry->report;
        }
        if (entry->message != NULL) {
            bulk_message_free(message);
            message = entry->message;
        }
    }
    struct bulk_entry *next = entry->next;
    *entry = (struct bulk_entry){.next = next,
                                 .key = *key,
                                 .generation = generation,
                                 .step = step,
                                 .report = report,
                                 .message = message,
                                 .at_most = at_most,
                                 .piece_count = piece_count};
    for (uint32_t i = 0; i < piece_count; i++) {
        entry->pieces[i] = pieces[i];
        entry->total += pieces[i].bytes;
    }
    pthread_mutex_unlock(&table->lock);
    free(made);
    return 0;
}

int bulk_table_expect(struct bulk_table *table, const struct bulk_key *key, uint64_t generation,
                      uint64_t step, const struct bulk_piece *pieces, uint32_t piece_count)
{
    return err_trace(table_expect(table, key, generation, step, pieces, piece_count, NULL, false));
}

int bulk_table_expect_at_most(struct bulk_table *table, const struct bulk_key *key,
                              uint64_t generation, uint64_t step, const struct bulk_piece *piece)
{
    return err_trace(table_expect(table, key, generation, step, piece, 1, NULL, true));
}

int bulk_table_expect_message(struct bulk_table *table, const struct bulk_key *key,
                              uint64_t generation, uint64_t step, const struct bulk_piece *piece)
{
    struct bulk_message *message = bulk_message_new();

    if (message == NULL) {
        return err_origin(-ENOMEM);
    }
    return err_trace(table_expect(table, key, generation, step, piece, 1, message, false));
}

void bulk_table_forget(struct bulk_table *table, const struct bulk_key *key)
{
    pthread_mutex_lock(&table->lock);
    struct bulk_entry **slot = table_slot(table, key);
    struct bulk_entry *entry = *slot;
    if (entry != NULL) {
        entry_wait_idle(table, entry);
        /* The slot may have moved while the lock was released. */
        slot = table_slot(table, key);
        *slot = entry->next;
    }
    pthread_mutex_unlock(&table->lock);
    entry_free(entry);
}

static void table_forget(struct bulk_table *table, uint64_t job, bool steps_only)
{
    struct bulk_entry *gone = NULL;

    pthread_mutex_lock(&table->lock);
    for (uint32_t b = 0; b < BULK_TABLE_BUCKETS; b++) {
        struct bulk_entry **slot = &table->buckets[b];
        while (*slot != NULL) {
            struct bulk_entry *entry = *slot;
            const bool of_step = entry->key.kind == BULK_KV || entry->key.kind == BULK_RETURN ||
                                 entry->key.kind == BULK_ASK || entry->key.kind == BULK_FREE;
            if (entry->key.job != job || (steps_only && !of_step)) {
                slot = &entry->next;
                continue;
            }
            if (entry->busy > 0) {
                entry_wait_idle(table, entry);
                slot = &table->buckets[b];
                continue;
            }
            *slot = entry->next;
            entry->next = gone;
            gone = entry;
        }
    }
    pthread_mutex_unlock(&table->lock);
    for (struct bulk_entry *next; gone != NULL; gone = next) {
        next = gone->next;
        entry_free(gone);
    }
}

void bulk_table_forget_job(struct bulk_table *table, uint64_t job)
{
    table_forget(table, job, /* steps_only= */ false);
}

void bulk_table_forget_steps(struct bulk_table *table, uint64_t job)
{
    table_forget(table, job, /* steps_only= */ true);
}

/* Writes @length bytes at @offset of the transfer, from @from or @reader, or else zeros; bounds
 * were checked. */
static void entry_write(const struct bulk_entry *entry, uint64_t offset, size_t length,
                        const uint8_t *from, struct record_reader *reader)
{
    for (uint32_t i = 0; i < entry->piece_count && length > 0; i++) {
        const struct bulk_piece *piece = &entry->pieces[i];
        if (offset >= piece->bytes) {
            offset -= piece->bytes;
            continue;
        }
        const size_t n = length < piece->bytes - offset ? length : piece->bytes - (size_t)offset;
        uint8_t *to = (uint8_t *)piece->data + offset;
        if (reader != NULL) {
            record_read(reader, to, n);
        } else if (from != NULL) {
            copy_cold(to, from, n);
            from += n;
        } else {
            memset(to, 0, n);
        }
        length -= n;
        offset = 0;
    }
}

static int entry_check(const struct bulk_entry *entry, const struct bulk_header *header,
                       const char **ret_text)
{
    if (entry == NULL || entry->generation != header->generation || entry->step != header->step) {
        return BULK_TABLE_UNEXPECTED;
    }
    if (entry->at_most ? header->total > entry->total : header->total != entry->total) {
        *ret_text = "a transfer has another length than planned";
        return BULK_TABLE_BROKEN;
    }
    if (entry->complete || header->length > entry->total - entry->received) {
        *ret_text = "a transfer came twice, or more of it than planned";
        return BULK_TABLE_BROKEN;
    }
    return 0;
}

static struct bulk_key header_key(const struct bulk_header *header)
{
    return (struct bulk_key){.job = header->job,
                             .id = header->id,
                             .part = header->part,
                             .piece = header->piece,
                             .kind = header->kind,
                             .node = header->node};
}

/* The report goes to the caller, once. */
static struct bulk_report *entry_take_report(struct bulk_entry *entry)
{
    struct bulk_report *report = entry->report;

    entry->report = NULL;
    if (report != NULL) {
        report->owned = true;
    }
    return report;
}

static int table_fill(struct bulk_table *table, const struct bulk_header *header,
                      const void *payload, struct record_reader *reader, bool may_keep,
                      struct bulk_report **ret_report, const char **ret_text)
{
    const struct bulk_key key = header_key(header);

    *ret_report = NULL;
    pthread_mutex_lock(&table->lock);
    struct bulk_entry *entry = *table_slot(table, &key);
    const int r = entry_check(entry, header, ret_text);
    if (r != 0) {
        if (r == BULK_TABLE_BROKEN) {
            *ret_report = entry_take_report(entry);
        }
        pthread_mutex_unlock(&table->lock);
        return r;
    }
    entry->busy++;
    if (entry->at_most) {
        entry->total = header->total;
        entry->at_most = false;
    }
    if (!entry->begun && entry->report != NULL) {
        entry->report->first_ns = loop_now_ns();
        entry->report->first_bytes = header->length;
    }
    entry->begun = true;
    entry->received += header->length; /* so that the same bytes are refused meanwhile */
    const bool keep = may_keep && entry->message != NULL && header->length == entry->total;
    pthread_mutex_unlock(&table->lock);

    if (!keep) {
        entry_write(entry, header->offset, header->length, payload, reader);
    }
    const bool forged = reader != NULL && !record_read_end(reader);
    if (forged) {
        entry_write(entry, header->offset, header->length, NULL, NULL);
    }

    pthread_mutex_lock(&table->lock);
    entry->busy--;
    entry->received -= forged ? header->length : 0;
    if (!forged && entry->received == entry->total && entry->busy == 0) {
        entry->complete = true;
        *ret_report = entry_take_report(entry);
    }
    /* Without a report the job is broken already. */
    if (keep && *ret_report != NULL) {
        (*ret_report)->arrival.message = entry->message;
        entry->message = NULL;
    }
    pthread_cond_broadcast(&table->idle);
    pthread_mutex_unlock(&table->lock);
    return forged ? BULK_TABLE_FORGED : 0;
}

int bulk_table_place(struct bulk_table *table, const struct bulk_header *header,
                     const void *payload, bool may_keep, struct bulk_report **ret_report,
                     const char **ret_text)
{
    return table_fill(table, header, payload, NULL, may_keep, ret_report, ret_text);
}

int bulk_table_decrypt(struct bulk_table *table, const struct bulk_header *header,
                       struct record_reader *payload, struct bulk_report **ret_report,
                       const char **ret_text)
{
    return table_fill(table, header, NULL, payload, /* may_keep= */ false, ret_report, ret_text);
}
