#include "client/attention/api.h"

#include <cblas.h>
#include <math.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/attention/pool.h"
#include "client/attention/tile.h"
#include "client/lib/sized.h"

#define THREADS_MAX 1024
#define BLAS_CALLERS_MAX 32 /* OpenBLAS has a fixed number of buffers */
#define SOFTCAP_MIN 1e-10f
#define SOFTCAP_MAX 1e10f

static pthread_once_t kernels_text_once = PTHREAD_ONCE_INIT;
static char kernels_text[64];
static _Thread_local char error_text[512];

int attention_fail(int status, const char *format, ...)
{
    const char *log = getenv("SEQSYNC_LOG");
    char text[sizeof(error_text)]; /* an argument may be the previous text */
    va_list arguments;

    va_start(arguments, format);
    (void)vsnprintf(text, sizeof(text), format, arguments);
    va_end(arguments);
    memcpy(error_text, text, strlen(text) + 1);
    if (log != NULL && strcmp(log, "debug") == 0) {
        fprintf(stderr, "seqsync: %s\n", text);
    }
    return status;
}

const char *seqsync_attention_error(void)
{
    return error_text;
}

void attention_widen(const struct seqsync_attention *attention, float *to, const void *from,
                     int64_t count)
{
    if (attention->dtype != SEQSYNC_F32) {
        attention->kernels->widen(attention->dtype, to, from, count);
    } else if (count > 0) {
        memmove(to, from, (size_t)count * sizeof(*to));
    }
}

void attention_narrow(const struct seqsync_attention *attention, void *to, const float *from,
                      int64_t count)
{
    if (attention->dtype != SEQSYNC_F32) {
        attention->kernels->narrow(attention->dtype, to, from, count);
    } else if (count > 0) {
        memmove(to, from, (size_t)count * sizeof(*from));
    }
}

static int shape_check(const char *function, const struct seqsync_attention_shape *shape)
{
    int r = range_check(function, "heads", shape->heads, 1, INT32_MAX);

    r = r < 0 ? r : range_check(function, "heads_kv", shape->heads_kv, 1, shape->heads);
    r = r < 0 ? r : range_check(function, "head_dim", shape->head_dim, 1, HEAD_DIM_MAX);
    r = r < 0 ? r : range_check(function, "value_dim", shape->value_dim, 0, HEAD_DIM_MAX);
    r = r < 0 ? r : range_check(function, "threads", shape->threads, 0, THREADS_MAX);
    if (r < 0) {
        return r;
    }
    if (!isfinite(shape->scale)) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: scale is %g, but must be finite", function,
                              (double)shape->scale);
    }
    if (shape->dtype != 0 && shape->dtype != SEQSYNC_F32 && shape->dtype != SEQSYNC_BF16 &&
        shape->dtype != SEQSYNC_F16) {
        return attention_fail(SEQSYNC_ERR_INVALID,
                              "%s: dtype is %u, but must be 0 or %d (SEQSYNC_F32), %d "
                              "(SEQSYNC_BF16) or %d (SEQSYNC_F16)",
                              function, shape->dtype, SEQSYNC_F32, SEQSYNC_BF16, SEQSYNC_F16);
    }
    if (shape->softcap != 0 && !(shape->softcap >= SOFTCAP_MIN && shape->softcap <= SOFTCAP_MAX)) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: softcap is %g, but must be 0 or %g to %g",
                              function, (double)shape->softcap, (double)SOFTCAP_MIN,
                              (double)SOFTCAP_MAX);
    }
    for (int32_t head = 0; shape->alibi_slopes && head < shape->heads; head++) {
        if (!isfinite(shape->alibi_slopes[head])) {
            return attention_fail(SEQSYNC_ERR_INVALID,
                                  "%s: alibi_slopes[%d] is %g, but must be finite", function, head,
                                  (double)shape->alibi_slopes[head]);
        }
    }
    return SEQSYNC_OK;
}

/* OMP_NUM_THREADS may be a list, whose first number is that of the outermost level. */
static int32_t threads_given(void)
{
    const char *text = getenv("OMP_NUM_THREADS");
    const long count = text ? strtol(text, NULL, 10) : 1;

    return count < 1 ? 1 : count > THREADS_MAX ? THREADS_MAX : (int32_t)count;
}

static void attention_describe(struct seqsync_attention *attention,
                               const struct seqsync_attention_shape *shape)
{
    struct scratch scratch;

    attention->heads = shape->heads;
    attention->heads_kv = shape->heads_kv;
    attention->head_dim = shape->head_dim;
    attention->value_dim = shape->value_dim ? shape->value_dim : shape->head_dim;
    attention->dtype = shape->dtype ? shape->dtype : SEQSYNC_F32;
    attention->threads = shape->threads ? shape->threads : threads_given();
    attention->scale = shape->scale != 0 ? shape->scale : (float)(1 / sqrt(shape->head_dim));
    attention->scale_log2 = (float)((double)attention->scale * M_LOG2E);
    attention->softcap = shape->softcap;
    attention->kernels = kernels_get();
    if (attention->kernels == &kernels_portable && attention->threads > BLAS_CALLERS_MAX) {
        attention->threads = BLAS_CALLERS_MAX;
    }
    attention->memory_bytes = scratch_init(&scratch, attention, /* memory= */ NULL);
}

int seqsync_attention_new(const struct seqsync_attention_shape *shape,
                          struct seqsync_attention **ret)
{
    struct seqsync_attention_shape own;
    char why[256];

    if (!shape || !ret) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: %s is NULL", __func__,
                              shape ? "ret" : "shape");
    }
    if (!sized_read(SIZED_ATTENTION_SHAPE, &own, shape, why, sizeof(why))) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s", why);
    }
    const int r = shape_check(__func__, &own);
    if (r < 0) {
        return r;
    }
    const size_t slope_bytes = own.alibi_slopes ? (size_t)own.heads * sizeof(float) : 0;
    struct seqsync_attention *attention = calloc(1, sizeof(*attention) + slope_bytes);

    if (attention) {
        attention_describe(attention, &own);
        attention->memory = aligned_alloc(POOL_ALIGNMENT, attention->memory_bytes);
    }
    if (!attention || !attention->memory) {
        free(attention);
        return attention_fail(SEQSYNC_ERR_NO_MEMORY, "%s: out of memory", __func__);
    }
    if (own.alibi_slopes) {
        attention->alibi_slopes = memcpy(attention + 1, own.alibi_slopes, slope_bytes);
    }
    *ret = attention;
    return SEQSYNC_OK;
}

struct seqsync_attention *seqsync_attention_free(struct seqsync_attention *attention)
{
    if (attention) {
        free(attention->delta);
        free(attention->memory);
        free(attention);
    }
    return NULL;
}

void seqsync_attention_forward_begin(struct seqsync_attention *attention, int64_t rows, float *o,
                                     int64_t q_stride, float *lse)
{
    size_t width = (size_t)attention->heads * (size_t)attention->value_dim;

    for (int64_t r = 0; r < rows; r++) {
        memset(o + r * q_stride, 0, width * sizeof(*o));
    }
    for (int64_t i = 0; i < rows * attention->heads; i++) {
        lse[i] = -INFINITY;
    }
}

void seqsync_attention_backward_begin(struct seqsync_attention *attention, int64_t rows,
                                      const float *o, const float *d_o, int64_t q_stride,
                                      float *delta)
{
    for (int64_t r = 0; r < rows; r++) {
        for (int32_t head = 0; head < attention->heads; head++) {
            int64_t at = r * q_stride + (int64_t)head * attention->value_dim;
            double sum = 0;

            for (int32_t i = 0; i < attention->value_dim; i++) {
                sum += (double)o[at + i] * (double)d_o[at + i];
            }
            delta[r * attention->heads + head] = (float)sum;
        }
    }
}

void seqsync_attention_init(void)
{
    openblas_set_num_threads(1);
}

static void describe_kernels(void)
{
    (void)snprintf(kernels_text, sizeof(kernels_text), "%s, OpenBLAS %s", kernels_get()->name,
                   openblas_get_corename());
}

const char *seqsync_attention_kernels(void)
{
    pthread_once(&kernels_text_once, describe_kernels);
    return kernels_text;
}
