#include "client/attention/guests.h"

#include <math.h>
#include <seqsync/exchange.h>
#include <stdlib.h>
#include <string.h>

static void copy_rows(float *to, int64_t to_stride, const float *from, int64_t from_stride,
                      int64_t rows, int64_t width)
{
    for (int64_t row = 0; row < rows; row++) {
        memcpy(to + row * to_stride, from + row * from_stride, (size_t)width * sizeof(*to));
    }
}

/* Elements of a row of Q. */
static int64_t width_of(const struct guests *guests)
{
    return (int64_t)guests->attention->heads * guests->attention->head_dim;
}

static bool is_idle(const struct guests *guests)
{
    return guests->lent + guests->rows == 0;
}

int guests_init(struct guests *guests, struct seqsync_attention *attention,
                struct seqsync_step *step, uint32_t exchange)
{
    struct seqsync_exchange_shape shape;

    *guests = (struct guests){.attention = attention, .step = step};
    int r = seqsync_step_exchange(step, exchange, &shape);
    if (r < 0 || shape.space != SEQSYNC_SPACE_TOKENS) {
        return r;
    }
    guests->loans = seqsync_step_loans(step, &guests->loan_count);
    guests->rows = seqsync_step_guests(step);
    for (uint32_t i = 0; i < guests->loan_count; i++) {
        guests->lent += guests->loans[i].count;
    }
    if (is_idle(guests)) {
        return SEQSYNC_OK;
    }
    const int64_t width = width_of(guests), heads = attention->heads;
    const int64_t travels = 2 * (width + heads);
    guests->memory =
        calloc((size_t)(guests->lent * travels + guests->rows * (travels + 3 * width + 2 * heads)),
               sizeof(float));
    if (!guests->memory) {
        return SEQSYNC_ERR_NO_MEMORY;
    }
    guests->lent_rows = guests->memory;
    guests->guest_rows = guests->lent_rows + guests->lent * travels;
    guests->q = guests->guest_rows + guests->rows * travels;
    guests->o = guests->q + guests->rows * width;
    guests->dq = guests->o + guests->rows * width;
    guests->lse = guests->dq + guests->rows * width;
    guests->delta = guests->lse + guests->rows * heads;
    return SEQSYNC_OK;
}

static int finish(struct guests *guests)
{
    struct seqsync_collective *collective = guests->collective;

    guests->collective = NULL;
    return seqsync_collective_wait(collective, NULL);
}

void guests_deinit(struct guests *guests)
{
    if (guests->collective) { /* after an error: a session has few of them */
        (void)finish(guests);
    }
    free(guests->memory);
}

/* ---- rows on their way ---- */

/* Puts @width elements of each lent query at column @column of rows that travel. */
static void pack_lent(const struct guests *guests, int64_t travels, int64_t column,
                      const float *from, int64_t stride, int64_t width)
{
    float *to = guests->lent_rows + column;

    for (uint32_t i = 0; i < guests->loan_count; i++) {
        const struct seqsync_loan *loan = &guests->loans[i];
        copy_rows(to, travels, from + loan->row * stride, stride, loan->count, width);
        to += loan->count * travels;
    }
}

int guests_send_queries(struct guests *guests, const float *q, int64_t stride)
{
    const int64_t width = width_of(guests);

    if (is_idle(guests)) {
        return SEQSYNC_OK;
    }
    pack_lent(guests, width, 0, q, stride, width);
    return seqsync_loan_begin(guests->step, guests->lent_rows, guests->q, width,
                              &guests->collective);
}

int guests_receive_queries(struct guests *guests)
{
    return is_idle(guests) ? SEQSYNC_OK : finish(guests);
}

int guests_return_outputs(struct guests *guests)
{
    const int64_t width = width_of(guests), heads = guests->attention->heads;

    if (is_idle(guests)) {
        return SEQSYNC_OK;
    }
    copy_rows(guests->guest_rows, width + heads, guests->o, width, guests->rows, width);
    copy_rows(guests->guest_rows + width, width + heads, guests->lse, heads, guests->rows, heads);
    return seqsync_loan_return_begin(guests->step, guests->guest_rows, guests->lent_rows,
                                     width + heads, &guests->collective);
}

int guests_merge_outputs(struct guests *guests, float *o, int64_t stride, float *lse)
{
    const int64_t width = width_of(guests), heads = guests->attention->heads;
    const float *other = guests->lent_rows;

    if (is_idle(guests)) {
        return SEQSYNC_OK;
    }
    const int r = finish(guests);
    for (uint32_t i = 0; r == 0 && i < guests->loan_count; i++) {
        const struct seqsync_loan *loan = &guests->loans[i];
        for (int64_t row = loan->row; row < loan->row + loan->count; row++) {
            for (int32_t h = 0; h < heads; h++) {
                const int64_t at = (int64_t)h * guests->attention->head_dim;
                const float other_lse = other[width + h];
                if (other_lse != -INFINITY) { /* or it saw no key there */
                    forward_merge(guests->attention, o + row * stride + at, lse + row * heads + h,
                                  other + at, (double)other_lse, 1);
                }
            }
            other += width + heads;
        }
    }
    return r;
}

int guests_send_gradients(struct guests *guests, const float *q, const float *d_o, int64_t stride,
                          const float *lse, const float *delta)
{
    const int64_t width = width_of(guests), heads = guests->attention->heads;
    const int64_t travels = 2 * (width + heads);

    if (is_idle(guests)) {
        return SEQSYNC_OK;
    }
    pack_lent(guests, travels, 0, d_o, stride, width);
    pack_lent(guests, travels, width, lse, heads, heads);
    pack_lent(guests, travels, width + heads, delta, heads, heads);
    pack_lent(guests, travels, width + 2 * heads, q, stride, width);
    return seqsync_loan_begin(guests->step, guests->lent_rows, guests->guest_rows, travels,
                              &guests->collective);
}

int guests_receive_gradients(struct guests *guests)
{
    const int64_t width = width_of(guests), heads = guests->attention->heads;
    const int64_t travels = 2 * (width + heads);
    const int r = is_idle(guests) ? SEQSYNC_OK : finish(guests);

    if (r == 0 && guests->rows > 0) {
        const float *from = guests->guest_rows;
        copy_rows(guests->o, width, from, travels, guests->rows, width);
        copy_rows(guests->lse, heads, from + width, travels, guests->rows, heads);
        copy_rows(guests->delta, heads, from + width + heads, travels, guests->rows, heads);
        copy_rows(guests->q, width, from + width + 2 * heads, travels, guests->rows, width);
    }
    return r;
}

int guests_return_gradients(struct guests *guests)
{
    return is_idle(guests) ? SEQSYNC_OK
                           : seqsync_loan_return_begin(guests->step, guests->dq, guests->lent_rows,
                                                       width_of(guests), &guests->collective);
}

int guests_add_gradients(struct guests *guests, float *dq, int64_t stride)
{
    const int64_t width = width_of(guests);
    const float *other = guests->lent_rows;
    const int r = is_idle(guests) ? SEQSYNC_OK : finish(guests);

    for (uint32_t i = 0; r == 0 && i < guests->loan_count; i++) {
        const struct seqsync_loan *loan = &guests->loans[i];
        for (int64_t row = loan->row; row < loan->row + loan->count; row++) {
            for (int64_t d = 0; d < width; d++) {
                dq[row * stride + d] += *other++;
            }
        }
    }
    return r;
}
