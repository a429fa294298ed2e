/*
 * The batches that planning is measured on, drawn from tables of real lengths with a seed:
 * documents (bins of tokens and how many documents in a hundred fall into each) and videos
 * (training buckets: latent tokens, text tokens, samples in a batch).
 */
#ifndef SEQSYNC_BENCH_PLAN_DATA_H
#define SEQSYNC_BENCH_PLAN_DATA_H

#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>

#include "daemon/plan/model/plan.h"

#define PLAN_DATA_ROWS_MAX 128
#define PLAN_DATA_SEQUENCES 2048    /* of a batch that is drawn, at most */
#define PLAN_DATA_PACKS 8           /* that a figure is the mean of */
#define PLAN_DATA_RANK_TOKENS 8192l /* of documents */

/* What trains on the videos: Open-Sora 2.0, of 11 billion parameters, in bf16. */
extern const struct plan_model plan_data_model;
#define PLAN_DATA_TOKEN_WORK (6 * 3072)

struct document_bin {
    int64_t least;
    int64_t most;
    double weight;
};

struct video_bucket {
    int64_t tokens; /* of image and text together */
    int64_t samples;
};

struct plan_data {
    struct document_bin bins[PLAN_DATA_ROWS_MAX];
    struct video_bucket buckets[PLAN_DATA_ROWS_MAX];
    uint32_t bin_count;
    uint32_t bucket_count;
    bool is_built_in; /* a folder was not found, and small tables stand in */
};

/* Reads document_lengths.csv and video_buckets.csv of @folder; NULL: of ../shared/data, or, where
 * that is not, built-in tables. False, with a message on standard error, if @folder has no such
 * tables. */
bool plan_data_read(struct plan_data *ret, const char *folder);

/* Of the batch number @pack for @ranks. */
static inline uint64_t plan_data_seed(uint32_t ranks, uint64_t pack)
{
    return 1000 * pack + ranks;
}

/* Documents drawn until they are @tokens, none longer than a quarter, the last one cut to fit. At
 * most PLAN_DATA_SEQUENCES, whose number is returned. */
uint32_t plan_data_pack(const struct plan_data *data, uint64_t seed, int64_t tokens, uint32_t mask,
                        struct seqsync_sequence *ret);

/* One bucket's batch for each of @ranks, until PLAN_DATA_SEQUENCES are full. */
uint32_t plan_data_videos(const struct plan_data *data, uint64_t seed, uint32_t ranks,
                          struct seqsync_sequence *ret);

/* Writes sequences without context, full or causal, as a batch for `seqctl plan`. */
void plan_data_write(FILE *file, const struct seqsync_sequence *sequences, uint32_t count);

/* Writes plan_data_model, likewise. */
void plan_data_write_model(FILE *file);

#endif
