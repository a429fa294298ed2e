/*
 * Any number of ranks in one process, one thread each, joined by plain memory: the trainer's link
 * without a daemon. Tokens are spread as the test says, context tokens one by one over all ranks,
 * or each rank has them all; every tile is a whole pair of chunks of one sequence, under a full or
 * a causal mask, or what such a pair has of one frame. Each rank has equal runs of the places of
 * each sequence.
 */
#ifndef SEQSYNC_TESTS_UNIT_TEST_TRAINER_LINK_H
#define SEQSYNC_TESTS_UNIT_TEST_TRAINER_LINK_H

#include <pthread.h>
#include <stdbool.h>

#include "client/trainer/model/link.h"
#include "client/trainer/model/part.h"
#include "test_trainer_problem.h"

#define TEST_RANKS_MAX 8
#define TEST_CHUNKS_MAX 64

struct local_world;

/* What a rank holds in one space. */
struct local_shard {
    struct part part;
    struct seqsync_chunk chunks[TEST_CHUNKS_MAX];
    struct seqsync_tile tiles[TEST_CHUNKS_MAX * TEST_CHUNKS_MAX];
};

struct local_rank {
    struct link link; /* first: the model's view */
    struct local_world *world;
    uint32_t rank;
    struct local_shard
        shards[SEQSYNC_SPACES_N]; /* the first one's part has the second as context */
    float **gradients;
    int64_t *counts; /* per bucket, what bucket_ready was given; -1 before */
    float *sum_dk;   /* of the exchange last collected */
    float *sum_dv;
    struct part places; /* rows by places, for temporal layers */
    struct seqsync_chunk place_chunks[TEST_CHUNKS_MAX];
};

struct local_world {
    const struct problem *problem;
    uint32_t ranks;
    uint32_t exchanges;
    float **k; /* [exchange * ranks + rank]: rows of that rank */
    float **v;
    float **return_dk; /* the same index: rows by global index */
    float **return_dv;
    bool *published; /* the same index */
    bool *returned;
    float *hidden; /* rows by global index, while they change places */
    pthread_barrier_t changing;
    pthread_mutex_t mutex;
    pthread_cond_t changed;
    struct local_rank rank[TEST_RANKS_MAX];
};

/*
 * owner[token], token by token over all sequences, says which rank holds it. Fails the test if
 * memory is out. Free with local_world_free.
 */
struct local_world *local_world_new(const struct problem *problem, uint32_t ranks,
                                    const uint32_t *owner);
void local_world_free(struct local_world *world);

#endif
