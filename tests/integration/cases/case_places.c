/* Frames and places change places and back, and temporal attention between is that of the
 * definition. */
#include "tests/integration/cases/case_worker.h"

#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/places.h>
#include <stdlib.h>
#include <string.h>

enum { Q, K, V, D_O, INPUTS_N };
enum { O, D_Q, D_K, D_V, TENSORS_N };

/* Rows by places. */
struct film {
    const struct seqsync_chunk *chunks;
    uint32_t chunk_count;
    int64_t rows;
    int64_t width;
    int32_t heads;
    float *inputs[INPUTS_N];
    float *tensors[TENSORS_N];
};

/* Every token is one rank's, and none has more than it holds and a place of each sequence. */
static void check_deal(const struct film *film, int64_t total, int64_t most)
{
    int64_t *owners = case_zeros(total, sizeof(*owners));
    int64_t row = 0;

    for (uint32_t c = 0; c < film->chunk_count; c++) {
        if (film->chunks[c].row != row) {
            case_wrong("rows of places have a gap before row %lld", (long long)row);
        }
        for (int64_t i = 0; i < film->chunks[c].count; i++) {
            owners[film->chunks[c].first + i]++;
        }
        row += film->chunks[c].count;
    }
    if (row != film->rows || row > most) {
        case_wrong("%lld rows of %lld tokens", (long long)row, (long long)total);
    }
    case_gather_i64(owners, total);
    for (int64_t i = 0; i < total; i++) {
        if (owners[i] != 1) {
            case_wrong("token %lld is at places of %lld ranks", (long long)i, (long long)owners[i]);
        }
    }
    free(owners);
}

/* Fills an input by the tokens' global indices, there and back. */
static void change(struct seqsync_step *step, struct film *film, int input)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS), width = film->width;
    int64_t *global = case_zeros(rows, sizeof(*global));
    float *own = case_zeros(rows * width, sizeof(*own));
    float *back = case_zeros(rows * width, sizeof(*back));

    seqsync_step_indices(step, global, NULL, NULL, NULL);
    for (int64_t i = 0; i < rows * width; i++) {
        own[i] = case_uniform((uint64_t)input, global[i / width] * width + i % width);
    }
    film->inputs[input] = case_zeros(film->rows * width, sizeof(float));
    case_must(seqsync_places_gather(step, width, own, film->inputs[input]));
    for (uint32_t c = 0; c < film->chunk_count; c++) {
        const struct seqsync_chunk *chunk = &film->chunks[c];
        for (int64_t i = 0; i < chunk->count * width; i++) {
            const float want = case_uniform((uint64_t)input, chunk->first * width + i);
            if (memcmp(&film->inputs[input][chunk->row * width + i], &want, sizeof(want)) != 0) {
                case_wrong("row %lld has another token", (long long)(chunk->row + i / width));
            }
        }
    }
    case_must(seqsync_places_scatter(step, width, film->inputs[input], back));
    if (memcmp(own, back, (size_t)(rows * width) * sizeof(*own)) != 0) {
        case_wrong("rows come back as others");
    }
    free(global);
    free(own);
    free(back);
}

static void attend(struct film *film)
{
    const struct seqsync_attention_shape shape = {.size = sizeof(shape),
                                                  .heads = film->heads,
                                                  .heads_kv = film->heads,
                                                  .head_dim = (int32_t)film->width / film->heads};
    float *const *in = film->inputs, **out = film->tensors;
    float *lse = case_zeros(film->rows * film->heads, sizeof(*lse));
    struct seqsync_attention *attention;

    for (int i = 0; i < TENSORS_N; i++) {
        out[i] = case_zeros(film->rows * film->width, sizeof(float));
    }
    seqsync_attention_init();
    case_must(seqsync_attention_new(&shape, &attention));
    case_must(seqsync_attention_forward_places(attention, film->chunks, film->chunk_count, in[Q],
                                               film->width, in[K], in[V], film->width, out[O],
                                               lse));
    case_must(seqsync_attention_backward_places(attention, film->chunks, film->chunk_count, in[Q],
                                                out[O], in[D_O], film->width, in[K], in[V],
                                                film->width, lse, out[D_Q], out[D_K], out[D_V]));
    seqsync_attention_free(attention);
    free(lse);
}

static double dot(const float *a, const float *b, int64_t count)
{
    double sum = 0;

    for (int64_t i = 0; i < count; i++) {
        sum += (double)a[i] * (double)b[i];
    }
    return sum;
}

/* One head of a place, whose @frames rows begin at @at: adds to @want by the definition. */
static void define(const struct film *film, const int64_t *at, int64_t frames, double *const *want)
{
    float *const *in = film->inputs;
    const int64_t dim = film->width / film->heads;
    const double scale = 1 / sqrt((double)dim);
    double *weights = case_zeros(frames, sizeof(*weights));

    for (int64_t q = 0; q < frames; q++) {
        double sum = 0, mean = 0;
        for (int64_t k = 0; k < frames; k++) {
            weights[k] = exp(scale * dot(in[Q] + at[q], in[K] + at[k], dim));
            sum += weights[k];
        }
        for (int64_t k = 0; k < frames; k++) {
            weights[k] /= sum;
            mean += weights[k] * dot(in[D_O] + at[q], in[V] + at[k], dim);
        }
        for (int64_t k = 0; k < frames; k++) {
            const double score =
                scale * weights[k] * (dot(in[D_O] + at[q], in[V] + at[k], dim) - mean);
            for (int64_t i = 0; i < dim; i++) {
                want[O][at[q] + i] += weights[k] * (double)in[V][at[k] + i];
                want[D_Q][at[q] + i] += score * (double)in[K][at[k] + i];
                want[D_K][at[k] + i] += score * (double)in[Q][at[q] + i];
                want[D_V][at[k] + i] += weights[k] * (double)in[D_O][at[q] + i];
            }
        }
    }
    free(weights);
}

/* The rows of the place of row @first, found by their positions. */
static int64_t find_frames(const struct film *film, uint32_t first, int64_t index, int64_t frame,
                           int64_t *at)
{
    const struct seqsync_chunk *of = &film->chunks[first];
    int64_t frames = 0;

    for (uint32_t c = first; c < film->chunk_count; c++) {
        const struct seqsync_chunk *chunk = &film->chunks[c];
        const int64_t place = (of->position + index) % frame - chunk->position % frame;
        if (chunk->sequence == of->sequence && place >= 0 && place < chunk->count) {
            at[frames++] = (chunk->row + place) * film->width;
        }
    }
    return frames;
}

static void compare(const struct film *film, const struct case_arguments *arguments)
{
    const int64_t count = film->rows * film->width;
    int64_t *at = case_zeros(film->chunk_count, sizeof(*at));
    double *want[TENSORS_N];

    for (int i = 0; i < TENSORS_N; i++) {
        want[i] = case_zeros(count, sizeof(double));
    }
    for (uint32_t c = 0; c < film->chunk_count; c++) {
        const struct seqsync_chunk *chunk = &film->chunks[c];
        const int64_t tokens = arguments->lengths[chunk->sequence];
        const int64_t frame = arguments->frame < tokens ? arguments->frame : tokens;
        for (int64_t i = 0; chunk->position < frame && i < chunk->count; i++) {
            const int64_t frames = find_frames(film, c, i, frame, at);
            for (int32_t head = 0; head < film->heads; head++) {
                define(film, at, frames, want);
                for (int64_t f = 0; f < frames; f++) {
                    at[f] += film->width / film->heads;
                }
            }
        }
    }
    for (int i = 0; i < TENSORS_N; i++) {
        double largest[2] = {0, 0};
        for (int64_t j = 0; j < count; j++) {
            const double error = fabs((double)film->tensors[i][j] - want[i][j]);
            largest[0] = error <= largest[0] ? largest[0] : error; /* also if it is no number */
            largest[1] = fmax(largest[1], fabs(want[i][j]));
        }
        case_must(seqsync_all_reduce(case_session, largest, 2, SEQSYNC_F64, SEQSYNC_MAX));
        case_say("error", i, largest[0] / largest[1]);
        free(want[i]);
    }
    free(at);
}

void case_places(const struct case_arguments *arguments)
{
    struct film film = {.width = arguments->heads * arguments->head_dim,
                        .heads = (int32_t)arguments->heads};
    int64_t most;

    case_must(seqsync_session_register(case_session, NULL, 0, NULL, 0));
    struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
    case_must(seqsync_places_chunks(step, &film.chunks, &film.chunk_count, &film.rows));
    most = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    for (uint32_t s = 0; s < arguments->count; s++) {
        most += (arguments->lengths[s] - 1) / arguments->frame + 1;
    }
    check_deal(&film, seqsync_step_total(step, SEQSYNC_SPACE_TOKENS), most);
    if (seqsync_places_gather(step, 0, NULL, NULL) != SEQSYNC_ERR_INVALID) {
        case_wrong("rows without elements are let pass");
    }
    for (int i = 0; i < INPUTS_N; i++) {
        change(step, &film, i);
    }
    attend(&film);
    compare(&film, arguments);
    case_must(seqsync_step_commit(step, NULL, NULL));
    for (int i = 0; i < INPUTS_N; i++) {
        free(film.inputs[i]);
        free(film.tensors[i]);
    }
}
