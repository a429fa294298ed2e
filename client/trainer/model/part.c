#include "client/trainer/model/part.h"

bool rows_next(const struct part *part, struct rows *rows)
{
    const struct seqsync_chunk *chunk;
    int64_t done = 0;

    if (rows->count > 0) {
        done = rows->row + rows->count - part->chunks[rows->chunk].row;
        if (done == part->chunks[rows->chunk].count) {
            rows->chunk++;
            done = 0;
        }
    }
    if (rows->chunk == part->chunk_count) {
        rows->count = 0;
        return false;
    }
    chunk = &part->chunks[rows->chunk];
    rows->row = chunk->row + done;
    rows->count = chunk->count - done < ROWS_MAX ? chunk->count - done : ROWS_MAX;
    rows->position = chunk->position + done;
    rows->global = chunk->first + done;
    rows->sequence = chunk->sequence;
    return true;
}

int64_t tile_pairs(const struct seqsync_tile *tile)
{
    const bool low = tile->band_low != SEQSYNC_BAND_NONE_LOW;
    const bool high = tile->band_high != SEQSYNC_BAND_NONE_HIGH;
    int64_t pairs = 0;

    if (!low && !high) {
        return tile->q_count * tile->k_count;
    }
    for (int64_t q = tile->q_first; q < tile->q_first + tile->q_count; q++) {
        int64_t first = tile->k_first;
        int64_t end = tile->k_first + tile->k_count;

        if (low && q + tile->band_low > first) {
            first = q + tile->band_low;
        }
        if (high && q + tile->band_high + 1 < end) {
            end = q + tile->band_high + 1;
        }
        pairs += end > first ? end - first : 0;
    }
    return pairs;
}
