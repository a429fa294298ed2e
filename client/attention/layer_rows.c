/* The work on this rank's rows before the first tile and after the last one. */
#include "client/attention/layer.h"

#include <math.h>
#include <string.h>

#define WIDEN_MAX 256 /* elements that are converted at a time */

void layer_clear_rows(float *rows, int64_t count, int64_t stride, int64_t width)
{
    for (int64_t row = 0; row < count; row++) {
        memset(rows + row * stride, 0, (size_t)width * sizeof(*rows));
    }
}

void layer_outputs_begin(const struct layer *layer, const struct layer_outputs *outputs)
{
    layer_clear_rows(outputs->o, outputs->rows, outputs->stride,
                     (int64_t)outputs->heads * layer->attention->value_dim);
    for (int64_t i = 0; i < outputs->rows * outputs->heads; i++) {
        outputs->lse[i] = -INFINITY;
    }
}

/* A sink is one more key, whose value is 0. */
static void add_sink(float *o, int32_t dim, float *lse, double sink)
{
    const double before = (double)*lse;
    const double after = (before > sink ? before : sink) + log1p(exp(-fabs(before - sink)));
    const float weight = (float)exp(before - after);

    for (int32_t d = 0; d < dim; d++) {
        o[d] *= weight;
    }
    *lse = (float)after;
}

void layer_outputs_end(const struct layer *layer, const struct layer_outputs *outputs, void *to,
                       int64_t to_stride)
{
    const int32_t dim = layer->attention->value_dim;
    const float *sinks = layer->call.sinks;

    for (int64_t row = 0; row < outputs->rows; row++) {
        for (int64_t h = 0; h < outputs->heads; h++) {
            float *o = outputs->o + row * outputs->stride + h * dim;
            if (sinks && sinks[outputs->first_head + h] != -INFINITY) {
                add_sink(o, dim, &outputs->lse[row * outputs->heads + h],
                         (double)sinks[outputs->first_head + h]);
            }
            if (layer->attention->dtype != SEQSYNC_F32) {
                attention_narrow(layer->attention,
                                 (char *)to + (row * to_stride + h * dim) * layer->element_bytes, o,
                                 dim);
            }
        }
    }
}

/* Of the value_dim elements of O and dO from element @first on. */
static double dot(const struct layer *layer, int64_t first)
{
    const int32_t dim = layer->attention->value_dim;
    float o[WIDEN_MAX];
    float d_o[WIDEN_MAX];
    double sum = 0;

    for (int32_t done = 0; done < dim; done += WIDEN_MAX) {
        const int32_t count = dim - done < WIDEN_MAX ? dim - done : WIDEN_MAX;
        const int64_t at = (first + done) * layer->element_bytes;
        attention_widen(layer->attention, o, (const char *)layer->call.o + at, count);
        attention_widen(layer->attention, d_o, (const char *)layer->call.d_o + at, count);
        for (int32_t i = 0; i < count; i++) {
            sum += (double)o[i] * (double)d_o[i];
        }
    }
    return sum;
}

void layer_delta(const struct layer *layer, float *delta)
{
    const int64_t heads = layer->attention->heads;

    for (int64_t row = 0; row < layer->rows; row++) {
        for (int64_t h = 0; h < heads; h++) {
            delta[row * heads + h] =
                (float)dot(layer, row * layer->call.o_stride + h * layer->attention->value_dim);
        }
    }
}

/* The gradient of a logit is P * (dP - delta), and dP of a sink is 0. */
void layer_sink_gradients(const struct layer *layer)
{
    const struct seqsync_attention_call *call = &layer->call;
    const int64_t heads = layer->attention->heads;

    for (int64_t h = 0; call->d_sinks && h < heads; h++) {
        double sum = 0;
        for (int64_t row = 0; call->sinks[h] != -INFINITY && row < layer->rows; row++) {
            const int64_t at = row * heads + h;
            sum -= exp((double)call->sinks[h] - (double)call->lse[at]) * (double)layer->delta[at];
        }
        call->d_sinks[h] = (float)sum;
    }
}
