/*
 * Where expected transfers go. The stripes' threads look up and fill; the loop expects and forgets.
 * While a frame is copied its entry is pinned, and forgetting waits for that: afterwards nobody
 * writes to the memory.
 */
#ifndef SEQSYNC_IO_BULK_TABLE_H
#define SEQSYNC_IO_BULK_TABLE_H

#include "daemon/net/data/bulk.h"
#include "daemon/net/data/record.h"

#include <pthread.h>

#define BULK_TABLE_BUCKETS 4096

struct bulk_entry {
    struct bulk_entry *next;
    struct bulk_key key;
    uint64_t generation;
    uint64_t step;
    uint64_t total;
    bool at_most; /* until the first frame says how many bytes there are */
    uint64_t
        received;  /* bytes in their place, or being copied; frames come in any order, each once */
    uint32_t busy; /* threads that are copying */
    bool complete;
    bool begun;
    struct bulk_report *report; /* for the arrival, or the break, whichever comes */
    struct bulk_message
        *message; /* that a frame may stay in which is the whole transfer, or NULL */
    uint32_t piece_count;
    struct bulk_piece pieces[BULK_PIECES_MAX];
};

struct bulk_table {
    pthread_mutex_t lock;
    pthread_cond_t idle; /* an entry is not busy any more */
    struct bulk_entry *buckets[BULK_TABLE_BUCKETS];
};

enum bulk_table_outcome {
    BULK_TABLE_UNEXPECTED = 1, /* nobody waits for it (any more): drop it */
    BULK_TABLE_BROKEN =
        2, /* it is expected, but lengths or offsets do not fit: *ret_text says how */
    BULK_TABLE_FORGED = 3, /* its payload is not authentic; its place is zeroed and still empty */
};

int bulk_table_init(struct bulk_table *table);
void bulk_table_deinit(struct bulk_table *table); /* frees what is left */

/* As those of bulk.h. */
int bulk_table_expect(struct bulk_table *table, const struct bulk_key *key, uint64_t generation,
                      uint64_t step, const struct bulk_piece *pieces, uint32_t piece_count);
int bulk_table_expect_message(struct bulk_table *table, const struct bulk_key *key,
                              uint64_t generation, uint64_t step, const struct bulk_piece *piece);
int bulk_table_expect_at_most(struct bulk_table *table, const struct bulk_key *key,
                              uint64_t generation, uint64_t step, const struct bulk_piece *piece);
void bulk_table_forget(struct bulk_table *table, const struct bulk_key *key);
void bulk_table_forget_job(struct bulk_table *table, uint64_t job);
void bulk_table_forget_steps(struct bulk_table *table, uint64_t job);

/*
 * Puts one checked frame, which did not come before, in its place. 0, or an outcome. @may_keep: the
 * caller can keep the payload; it must if there is a message in the report.
 * @ret_report: when the transfer is complete or broken, the report to fill and pass on; it is the
 * caller's then. NULL otherwise, or if the entry's was used. Any thread.
 */
int bulk_table_place(struct bulk_table *table, const struct bulk_header *header,
                     const void *payload, bool may_keep, struct bulk_report **ret_report,
                     const char **ret_text);

/* The same for a frame whose header is verified: its payload is decrypted into its place. */
int bulk_table_decrypt(struct bulk_table *table, const struct bulk_header *header,
                       struct record_reader *payload, struct bulk_report **ret_report,
                       const char **ret_text);

#endif
