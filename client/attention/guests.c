#include "client/attention/guests.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#define WORD ((int64_t)sizeof(float))

static void copy_rows(float *to, int64_t to_stride, const float *from, int64_t from_stride,
                      int64_t rows, int64_t width)
{
    for (int64_t row = 0; row < rows; row++) {
        memcpy(to + row * to_stride, from + row * from_stride, (size_t)width * sizeof(*to));
    }
}

/* Words that hold @elements of the layer's dtype, and the reverse. */
static int64_t words_of(const struct layer *layer, int64_t elements)
{
    return (elements * layer->element_bytes + WORD - 1) / WORD;
}

static int64_t elements_of(const struct layer *layer, int64_t words)
{
    return words * WORD / layer->element_bytes;
}

static bool is_idle(const struct guests *guests)
{
    return guests->lent + guests->rows == 0;
}

static int guests_allocate(struct guests *guests)
{
    const struct layer *layer = guests->layer;
    const int64_t heads = layer->attention->heads, rows = guests->rows;
    const int64_t there = guests->there_words, back = guests->back_words;
    const int64_t lent = guests->lent * (there > back ? there : back);
    const int64_t unpacked = layer->is_backward ? 2 * heads + guests->q_words : heads;
    void *memory;
    const int r = layer_allocate(layer, (lent + rows * (there + back + unpacked)) * WORD, &memory);

    if (r < 0) {
        return r;
    }
    guests->lent_rows = memory;
    guests->received = guests->lent_rows + lent;
    guests->results = guests->received + rows * there;
    guests->lse = guests->results + rows * back;
    guests->delta = layer->is_backward ? guests->lse + rows * heads : NULL;
    guests->q = layer->is_backward ? guests->delta + rows * heads : guests->received;
    return SEQSYNC_OK;
}

int guests_init(struct guests *guests, const struct layer *layer)
{
    const int64_t heads = layer->attention->heads, q_words = words_of(layer, layer->q_width);

    *guests = (struct guests){.layer = layer,
                              .q_words = q_words,
                              .there_words = q_words,
                              .back_words = layer->o_width + heads};
    if (layer->is_backward) {
        guests->there_words += words_of(layer, layer->o_width) + 2 * heads;
        guests->back_words = elements_of(layer, q_words); /* dQ has the stride of Q */
    }
    if (layer->space != SEQSYNC_SPACE_TOKENS) {
        return SEQSYNC_OK;
    }
    guests->loans = seqsync_step_loans(layer->step, &guests->loan_count);
    guests->rows = seqsync_step_guests(layer->step);
    for (uint32_t i = 0; i < guests->loan_count; i++) {
        guests->lent += guests->loans[i].count;
    }
    return is_idle(guests) ? SEQSYNC_OK : guests_allocate(guests);
}

void guests_deinit(struct guests *guests)
{
    if (guests->collective) { /* after an error: a session has few of them */
        (void)seqsync_collective_wait(guests->collective, NULL);
    }
    free(guests->lent_rows);
}

void guests_operands(const struct guests *guests, struct seqsync_attention_operands *operands)
{
    operands->q = guests->q;
    operands->q_stride = elements_of(guests->layer, guests->q_words);
    operands->lse = guests->lse;
    if (guests->layer->is_backward) {
        operands->d_o = guests->received;
        operands->o_stride = elements_of(guests->layer, guests->there_words);
        operands->delta = guests->delta;
        operands->dq = guests->results;
    } else {
        operands->o = guests->results;
        operands->o_stride = guests->back_words;
    }
}

/* ---- rows on their way ---- */

/* Copies @width elements of each lent query to word @column of the rows that are sent. Returns the
 * column after them. */
static int64_t pack_lent(const struct guests *guests, int64_t column, const void *from,
                         int64_t stride, int64_t width, int64_t element_bytes)
{
    int64_t at = column;

    for (uint32_t i = 0; i < guests->loan_count; i++) {
        const struct seqsync_loan *loan = &guests->loans[i];
        for (int64_t row = loan->row; row < loan->row + loan->count; row++) {
            memcpy(guests->lent_rows + at, (const char *)from + row * stride * element_bytes,
                   (size_t)(width * element_bytes));
            at += guests->there_words;
        }
    }
    return column + (width * element_bytes + WORD - 1) / WORD;
}

/* Sends the rows, with Q from word @column on. */
static int send_there(struct guests *guests, int64_t column)
{
    const struct layer *layer = guests->layer;

    if (is_idle(guests)) {
        return SEQSYNC_OK;
    }
    (void)pack_lent(guests, column, layer->call.q, layer->call.q_stride, layer->q_width,
                    layer->element_bytes);
    return layer_session_status(layer,
                                seqsync_loan_begin(layer->step, guests->lent_rows, guests->received,
                                                   guests->there_words, &guests->collective));
}

static int send_back(struct guests *guests)
{
    if (is_idle(guests)) {
        return SEQSYNC_OK;
    }
    return layer_session_status(guests->layer,
                                seqsync_loan_return_begin(guests->layer->step, guests->results,
                                                          guests->lent_rows, guests->back_words,
                                                          &guests->collective));
}

static int finish(struct guests *guests)
{
    struct seqsync_collective *collective = guests->collective;

    guests->collective = NULL;
    return is_idle(guests)
               ? SEQSYNC_OK
               : layer_session_status(guests->layer, seqsync_collective_wait(collective, NULL));
}

int guests_send_queries(struct guests *guests)
{
    return send_there(guests, 0);
}

int guests_receive_queries(struct guests *guests)
{
    const struct layer_outputs outputs = {.o = guests->results,
                                          .stride = guests->back_words,
                                          .lse = guests->lse,
                                          .rows = guests->rows,
                                          .heads = guests->layer->attention->heads};

    layer_outputs_begin(guests->layer, &outputs);
    return finish(guests);
}

int guests_return_outputs(struct guests *guests)
{
    const int64_t heads = guests->layer->attention->heads;

    if (guests->rows > 0) {
        copy_rows(guests->results + guests->layer->o_width, guests->back_words, guests->lse, heads,
                  guests->rows, heads);
    }
    return send_back(guests);
}

int guests_merge_outputs(struct guests *guests, const struct layer_outputs *outputs)
{
    const struct seqsync_attention *attention = guests->layer->attention;
    const int64_t width = guests->layer->o_width, heads = attention->heads;
    const float *other = guests->lent_rows;
    const int r = finish(guests);

    for (uint32_t i = 0; r == 0 && i < guests->loan_count; i++) {
        const struct seqsync_loan *loan = &guests->loans[i];
        for (int64_t row = loan->row; row < loan->row + loan->count; row++) {
            for (int32_t h = 0; h < heads; h++) {
                const int64_t at = (int64_t)h * attention->value_dim;
                const float other_lse = other[width + h];
                if (other_lse != -INFINITY) { /* or it saw no key there */
                    forward_merge(attention, outputs->o + row * outputs->stride + at,
                                  outputs->lse + row * heads + h, other + at, (double)other_lse, 1);
                }
            }
            other += guests->back_words;
        }
    }
    return r;
}

int guests_send_gradients(struct guests *guests)
{
    const struct layer *layer = guests->layer;
    const int64_t heads = layer->attention->heads;
    int64_t column = pack_lent(guests, 0, layer->call.d_o, layer->call.o_stride, layer->o_width,
                               layer->element_bytes);

    column = pack_lent(guests, column, layer->call.lse, heads, heads, WORD);
    column = pack_lent(guests, column, layer->delta, heads, heads, WORD);
    return send_there(guests, column);
}

int guests_receive_gradients(struct guests *guests)
{
    const int64_t heads = guests->layer->attention->heads, stride = guests->there_words;
    const int r = finish(guests);

    if (r == 0 && guests->rows > 0) {
        const float *from = guests->received + words_of(guests->layer, guests->layer->o_width);
        copy_rows(guests->lse, heads, from, stride, guests->rows, heads);
        copy_rows(guests->delta, heads, from + heads, stride, guests->rows, heads);
        copy_rows(guests->q, guests->q_words, from + 2 * heads, stride, guests->rows,
                  guests->q_words);
    }
    return r;
}

int guests_return_gradients(struct guests *guests)
{
    return send_back(guests);
}

int guests_add_gradients(struct guests *guests)
{
    const struct layer *layer = guests->layer;
    const float *other = guests->lent_rows;
    const int r = finish(guests);

    for (uint32_t i = 0; r == 0 && i < guests->loan_count; i++) {
        const struct seqsync_loan *loan = &guests->loans[i];
        for (int64_t row = loan->row; row < loan->row + loan->count; row++) {
            for (int64_t d = 0; d < layer->q_width; d++) {
                layer->call.dq[row * layer->call.q_stride + d] += other[d];
            }
            other += guests->back_words;
        }
    }
    return r;
}
