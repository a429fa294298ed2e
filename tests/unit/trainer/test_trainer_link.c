#include "test_trainer_link.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

static void *zeroed(size_t count, size_t bytes)
{
    void *p = calloc(count + 1, bytes);

    assert(p);
    return p;
}

static struct local_rank *rank_of(struct link *link)
{
    return (struct local_rank *)link;
}

static size_t slot(const struct local_world *world, uint32_t exchange, uint32_t rank)
{
    return (size_t)exchange * world->ranks + rank;
}

static enum seqsync_space space_of(const struct local_world *world, uint32_t exchange)
{
    const struct model_shape *shape = &world->problem->model->shape;

    for (int32_t l = 0; l < shape->layers; l++) {
        if (model_exchange(shape, l, SEQSYNC_SPACE_TOKENS) == exchange) {
            return SEQSYNC_SPACE_TOKENS;
        }
    }
    return SEQSYNC_SPACE_CONTEXT;
}

/* Elements of keys or values of all tokens, or of all context tokens. */
static size_t elements_all(const struct local_world *world, enum seqsync_space space)
{
    const struct problem *problem = world->problem;
    int64_t rows = space == SEQSYNC_SPACE_TOKENS ? problem->tokens : problem->context_tokens;

    return (size_t)(rows * problem->model->shape.width);
}

static void raise_flag(struct local_world *world, bool *flag)
{
    pthread_mutex_lock(&world->mutex);
    assert(!*flag);
    *flag = true;
    pthread_cond_broadcast(&world->changed);
    pthread_mutex_unlock(&world->mutex);
}

static void wait_flag(struct local_world *world, const bool *flag)
{
    pthread_mutex_lock(&world->mutex);
    while (!*flag) {
        pthread_cond_wait(&world->changed, &world->mutex);
    }
    pthread_mutex_unlock(&world->mutex);
}

static int local_kv_rows(struct link *link, uint32_t exchange, float **ret_k, float **ret_v)
{
    struct local_rank *rank = rank_of(link);

    *ret_k = rank->world->k[slot(rank->world, exchange, rank->rank)];
    *ret_v = rank->world->v[slot(rank->world, exchange, rank->rank)];
    return 0;
}

static int local_kv_publish(struct link *link, uint32_t exchange)
{
    struct local_rank *rank = rank_of(link);

    raise_flag(rank->world, &rank->world->published[slot(rank->world, exchange, rank->rank)]);
    return 0;
}

static int local_kv_wait(struct link *link, uint32_t exchange, uint32_t source, const float **ret_k,
                         const float **ret_v)
{
    struct local_world *world = rank_of(link)->world;

    wait_flag(world, &world->published[slot(world, exchange, source)]);
    *ret_k = world->k[slot(world, exchange, source)];
    *ret_v = world->v[slot(world, exchange, source)];
    return 0;
}

static int local_return_rows(struct link *link, uint32_t exchange, float **ret_dk, float **ret_dv)
{
    struct local_rank *rank = rank_of(link);
    struct local_world *world = rank->world;
    size_t bytes = elements_all(world, space_of(world, exchange)) * sizeof(float);

    *ret_dk = world->return_dk[slot(world, exchange, rank->rank)];
    *ret_dv = world->return_dv[slot(world, exchange, rank->rank)];
    memset(*ret_dk, 0, bytes);
    memset(*ret_dv, 0, bytes);
    return 0;
}

static int local_return_publish(struct link *link, uint32_t exchange)
{
    struct local_rank *rank = rank_of(link);

    raise_flag(rank->world, &rank->world->returned[slot(rank->world, exchange, rank->rank)]);
    return 0;
}

static void add_returned(const struct part *part, int64_t width, const float *returned, float *sum)
{
    for (uint32_t c = 0; c < part->chunk_count; c++) {
        const struct seqsync_chunk *chunk = &part->chunks[c];

        for (int64_t i = 0; i < chunk->count * width; i++) {
            sum[chunk->row * width + i] += returned[chunk->first * width + i];
        }
    }
}

static int local_return_wait(struct link *link, uint32_t exchange, const float **ret_dk,
                             const float **ret_dv)
{
    struct local_rank *rank = rank_of(link);
    struct local_world *world = rank->world;
    const enum seqsync_space space = space_of(world, exchange);
    const struct part *part = &rank->shards[space].part;
    const int64_t width = world->problem->model->shape.width;
    /* Of what each rank has all of, nobody returns anything. */
    const bool alone = space == SEQSYNC_SPACE_CONTEXT && world->problem->replicated;

    memset(rank->sum_dk, 0, (size_t)(part->rows * width) * sizeof(float));
    memset(rank->sum_dv, 0, (size_t)(part->rows * width) * sizeof(float));
    for (uint32_t other = 0; other < world->ranks && !alone; other++) {
        if (other == rank->rank) {
            continue;
        }
        wait_flag(world, &world->returned[slot(world, exchange, other)]);
        add_returned(part, width, world->return_dk[slot(world, exchange, other)], rank->sum_dk);
        add_returned(part, width, world->return_dv[slot(world, exchange, other)], rank->sum_dv);
    }
    *ret_dk = rank->sum_dk;
    *ret_dv = rank->sum_dv;
    return 0;
}

static bool local_is_left(struct link *link, uint32_t exchange)
{
    (void)link;
    (void)exchange;
    return false;
}

/* All ranks write their rows to where all find them. */
static int change(struct local_rank *rank, int64_t width, const struct part *have,
                  const float *from, const struct part *want, float *to)
{
    struct local_world *world = rank->world;

    for (struct rows rows = {0}; rows_next(have, &rows);) {
        memcpy(world->hidden + rows.global * width, from + rows.row * width,
               (size_t)(rows.count * width) * sizeof(*to));
    }
    pthread_barrier_wait(&world->changing);
    for (struct rows rows = {0}; rows_next(want, &rows);) {
        memcpy(to + rows.row * width, world->hidden + rows.global * width,
               (size_t)(rows.count * width) * sizeof(*to));
    }
    pthread_barrier_wait(&world->changing);
    return 0;
}

static int local_places_gather(struct link *link, int64_t width, const float *rows, float *places)
{
    struct local_rank *rank = rank_of(link);

    return change(rank, width, &rank->shards[SEQSYNC_SPACE_TOKENS].part, rows, &rank->places,
                  places);
}

static int local_places_scatter(struct link *link, int64_t width, const float *places, float *rows)
{
    struct local_rank *rank = rank_of(link);

    return change(rank, width, &rank->places, places, &rank->shards[SEQSYNC_SPACE_TOKENS].part,
                  rows);
}

static int local_bucket_ready(struct link *link, uint32_t bucket, int64_t count)
{
    struct local_rank *rank = rank_of(link);

    assert(rank->counts[bucket] == -1);
    rank->counts[bucket] = count;
    return 0;
}

static const struct link_calls local_calls = {
    .kv_rows = local_kv_rows,
    .kv_publish = local_kv_publish,
    .kv_wait = local_kv_wait,
    .return_rows = local_return_rows,
    .return_publish = local_return_publish,
    .return_wait = local_return_wait,
    .is_left = local_is_left,
    .places_gather = local_places_gather,
    .places_scatter = local_places_scatter,
    .bucket_ready = local_bucket_ready,
};

/* Adds the next token of the space to the rank's shard: @position of @sequence, @global of all. */
static void token_add(struct local_rank *rank, enum seqsync_space space, int64_t global,
                      int64_t position, uint32_t sequence)
{
    struct local_shard *shard = &rank->shards[space];
    struct part *part = &shard->part;
    struct seqsync_chunk *chunk = shard->chunks;

    if (part->chunk_count > 0) {
        chunk += part->chunk_count - 1;
    }
    if (position == 0 || chunk->count == 0 || chunk->first + chunk->count != global) {
        assert(part->chunk_count < TEST_CHUNKS_MAX);
        chunk = &shard->chunks[part->chunk_count++];
        *chunk = (struct seqsync_chunk){.first = global,
                                        .row = part->rows,
                                        .position = position,
                                        .sequence = sequence,
                                        .rank = rank->rank};
    }
    chunk->count++;
    part->rows++;
}

static void place(struct local_world *world, const uint32_t *owner)
{
    const struct problem *problem = world->problem;
    int64_t token = 0;
    int64_t context = 0;

    for (uint32_t s = 0; s < problem->sequences; s++) {
        for (int64_t i = 0; i < grid_tokens(&problem->grids[s]); i++, token++) {
            token_add(&world->rank[owner[token]], SEQSYNC_SPACE_TOKENS, token, i, s);
        }
        for (int64_t i = 0; i < problem->contexts[s]; i++, context++) {
            for (uint32_t r = 0; r < world->ranks; r++) {
                if (problem->replicated || context % world->ranks == r) {
                    token_add(&world->rank[r], SEQSYNC_SPACE_CONTEXT, context, i, s);
                }
            }
        }
    }
}

/* Frame by frame, the places of each sequence that are the rank's. */
static void deal_places(struct local_rank *rank)
{
    const struct problem *problem = rank->world->problem;
    const int64_t ranks = rank->world->ranks;
    int64_t first = 0;

    rank->places = (struct part){.chunks = rank->place_chunks, .sequences = problem->sequences};
    for (uint32_t s = 0; s < problem->sequences; s++) {
        const int64_t size = (int64_t)problem->grids[s].h * problem->grids[s].w;
        const int64_t low = size * rank->rank / ranks, high = size * (rank->rank + 1) / ranks;

        for (int64_t t = 0; t < problem->grids[s].t && low < high; t++) {
            assert(rank->places.chunk_count < TEST_CHUNKS_MAX);
            rank->place_chunks[rank->places.chunk_count++] =
                (struct seqsync_chunk){.first = first + t * size + low,
                                       .count = high - low,
                                       .row = rank->places.rows,
                                       .position = t * size + low,
                                       .sequence = s,
                                       .rank = rank->rank};
            rank->places.rows += high - low;
        }
        first += grid_tokens(&problem->grids[s]);
    }
}

static void pair_tile(struct local_rank *rank, enum seqsync_space space, uint32_t source,
                      const struct seqsync_chunk *queries, const struct seqsync_chunk *keys)
{
    const bool causal = space == SEQSYNC_SPACE_TOKENS && rank->world->problem->causal;
    struct local_shard *shard = &rank->shards[space];

    if (queries->sequence != keys->sequence ||
        (causal && keys->first >= queries->first + queries->count)) {
        return;
    }
    shard->tiles[shard->part.tile_count++] = (struct seqsync_tile){
        .q_first = queries->first,
        .k_first = keys->first,
        .q_count = queries->count,
        .k_count = keys->count,
        .q_row = queries->row,
        .k_row = keys->row,
        .return_row = source == rank->rank ? -1 : keys->first,
        .band_low = SEQSYNC_BAND_NONE_LOW,
        .band_high = causal ? 0 : SEQSYNC_BAND_NONE_HIGH,
        .source = source,
    };
}

/* The part of @chunk that lies in frame @frame; without tokens if there is none. */
static struct seqsync_chunk frame_of(const struct seqsync_chunk *chunk, int64_t frame, int64_t size)
{
    const int64_t low = frame * size, high = low + size, end = chunk->position + chunk->count;
    const int64_t first = chunk->position > low ? chunk->position : low;
    struct seqsync_chunk part = *chunk;

    part.first += first - chunk->position;
    part.row += first - chunk->position;
    part.count = (end < high ? end : high) - first;
    return part;
}

/* Tiles of two chunks under the mask of the problem, or of the model. */
static void pair_tiles(struct local_rank *rank, enum seqsync_space space, uint32_t source,
                       const struct seqsync_chunk *queries, const struct seqsync_chunk *keys)
{
    const struct problem *problem = rank->world->problem;
    const struct grid *grid = &problem->grids[queries->sequence];
    const int64_t size = (int64_t)grid->h * grid->w;

    if (space != SEQSYNC_SPACE_TOKENS || !problem->model->shape.spatial_temporal) {
        pair_tile(rank, space, source, queries, keys);
        return;
    }
    for (int64_t frame = 0; frame < grid->t; frame++) {
        const struct seqsync_chunk q = frame_of(queries, frame, size);
        const struct seqsync_chunk k = frame_of(keys, frame, size);

        if (q.count > 0 && k.count > 0) {
            pair_tile(rank, space, source, &q, &k);
        }
    }
}

static void tile(struct local_world *world, struct local_rank *rank, enum seqsync_space space)
{
    const struct local_shard *own = &rank->shards[SEQSYNC_SPACE_TOKENS];
    const bool alone = space == SEQSYNC_SPACE_CONTEXT && world->problem->replicated;

    for (uint32_t source = 0; source < world->ranks; source++) {
        const struct local_shard *holder = &world->rank[source].shards[space];

        if (alone && source != rank->rank) {
            continue;
        }
        for (uint32_t q = 0; q < own->part.chunk_count; q++) {
            for (uint32_t k = 0; k < holder->part.chunk_count; k++) {
                pair_tiles(rank, space, source, &own->chunks[q], &holder->chunks[k]);
            }
        }
    }
}

static void rank_init(struct local_world *world, uint32_t index)
{
    const struct model *model = world->problem->model;
    struct local_rank *rank = &world->rank[index];
    size_t most =
        elements_all(world, SEQSYNC_SPACE_TOKENS) + elements_all(world, SEQSYNC_SPACE_CONTEXT);

    rank->gradients = zeroed(model->bucket_count, sizeof(*rank->gradients));
    rank->counts = zeroed(model->bucket_count, sizeof(*rank->counts));
    for (uint32_t b = 0; b < model->bucket_count; b++) {
        rank->gradients[b] = zeroed(model->elements[b], sizeof(float));
        rank->counts[b] = -1;
    }
    rank->link.gradients = rank->gradients;
    rank->sum_dk = zeroed(most, sizeof(float));
    rank->sum_dv = zeroed(most, sizeof(float));
    for (uint32_t e = 0; e < world->exchanges; e++) {
        const enum seqsync_space space = space_of(world, e);
        size_t own = (size_t)(rank->shards[space].part.rows * model->shape.width);
        size_t at = slot(world, e, index);

        world->k[at] = zeroed(own, sizeof(float));
        world->v[at] = zeroed(own, sizeof(float));
        world->return_dk[at] = zeroed(elements_all(world, space), sizeof(float));
        world->return_dv[at] = zeroed(elements_all(world, space), sizeof(float));
    }
}

static void shards_init(struct local_world *world, struct local_rank *rank)
{
    for (int space = 0; space < SEQSYNC_SPACES_N; space++) {
        struct local_shard *shard = &rank->shards[space];

        shard->part = (struct part){.own_source = rank->rank,
                                    .chunks = shard->chunks,
                                    .tiles = shard->tiles,
                                    .sequences = world->problem->sequences};
    }
    if (world->problem->model->shape.context) {
        rank->shards[SEQSYNC_SPACE_TOKENS].part.context = &rank->shards[SEQSYNC_SPACE_CONTEXT].part;
    }
    if (world->problem->model->shape.spatial_temporal) {
        deal_places(rank);
        rank->shards[SEQSYNC_SPACE_TOKENS].part.places = &rank->places;
    }
}

struct local_world *local_world_new(const struct problem *problem, uint32_t ranks,
                                    const uint32_t *owner)
{
    struct local_world *world = zeroed(1, sizeof(*world));
    size_t slots = (size_t)model_exchanges(&problem->model->shape) * ranks;

    assert(ranks <= TEST_RANKS_MAX);
    world->problem = problem;
    world->ranks = ranks;
    world->exchanges = model_exchanges(&problem->model->shape);
    world->k = zeroed(slots, sizeof(*world->k));
    world->v = zeroed(slots, sizeof(*world->v));
    world->return_dk = zeroed(slots, sizeof(*world->return_dk));
    world->return_dv = zeroed(slots, sizeof(*world->return_dv));
    world->published = zeroed(slots, sizeof(*world->published));
    world->returned = zeroed(slots, sizeof(*world->returned));
    world->hidden = zeroed(elements_all(world, SEQSYNC_SPACE_TOKENS), sizeof(*world->hidden));
    pthread_barrier_init(&world->changing, NULL, ranks);
    pthread_mutex_init(&world->mutex, NULL);
    pthread_cond_init(&world->changed, NULL);
    for (uint32_t r = 0; r < ranks; r++) {
        struct local_rank *rank = &world->rank[r];

        rank->world = world;
        rank->rank = r;
        rank->link.calls = &local_calls;
        shards_init(world, rank);
    }
    place(world, owner);
    for (uint32_t r = 0; r < ranks; r++) {
        tile(world, &world->rank[r], SEQSYNC_SPACE_TOKENS);
        tile(world, &world->rank[r], SEQSYNC_SPACE_CONTEXT);
        rank_init(world, r);
    }
    return world;
}

void local_world_free(struct local_world *world)
{
    for (size_t i = 0; i < (size_t)world->exchanges * world->ranks; i++) {
        free(world->k[i]);
        free(world->v[i]);
        free(world->return_dk[i]);
        free(world->return_dv[i]);
    }
    for (uint32_t r = 0; r < world->ranks; r++) {
        for (uint32_t b = 0; b < world->problem->model->bucket_count; b++) {
            free(world->rank[r].gradients[b]);
        }
        free(world->rank[r].gradients);
        free(world->rank[r].counts);
        free(world->rank[r].sum_dk);
        free(world->rank[r].sum_dv);
    }
    free(world->k);
    free(world->v);
    free(world->return_dk);
    free(world->return_dv);
    free(world->published);
    free(world->returned);
    free(world->hidden);
    pthread_barrier_destroy(&world->changing);
    pthread_mutex_destroy(&world->mutex);
    pthread_cond_destroy(&world->changed);
    free(world);
}
