#include "daemon/math/codec.h"

#include "daemon/math/kernel.h"

#include <assert.h>
#include <float.h>
#include <math.h>
#include <string.h>

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "words of the wire are little endian");

/* Values that are summed at a time, in f64, which the first cache holds. */
#define CODEC_CHUNK (8 * CODEC_BLOCK)
#define INT8_SCALE_BYTES sizeof(uint16_t)

static const struct codec_kernels *kernels(void)
{
    return kernel_chosen(KERNEL_WIDEST)->codec;
}

size_t codec_bytes(enum codec codec, size_t n)
{
    switch (codec) {
    case CODEC_F32:
        return 4 * n;
    case CODEC_BF16:
        return 2 * n;
    case CODEC_INT8:
        return n + INT8_SCALE_BYTES * ((n + CODEC_BLOCK - 1) / CODEC_BLOCK);
    case CODECS_N:
        break;
    }
    assert(false);
    return 0;
}

/* ---- encoding ---- */

static bool word_is_finite(const uint8_t *wire)
{
    uint16_t word;

    memcpy(&word, wire, sizeof(word));
    return (word & 0x7F80) != 0x7F80;
}

/*
 * The first of @n values that has no finite form, of which there was one. The wire shows its block,
 * in int8, or itself; and the residual of a block of NaN has stayed what it was. But a worker may
 * have written to the source since: then the first value that it can have been.
 */
static size_t find_not_finite(enum codec codec, const float *src, const float *residual, size_t n,
                              const uint8_t *wire)
{
    const float most = codec == CODEC_F32 ? FLT_MAX : CODEC_INT8_MAX;
    const size_t length = codec == CODEC_F32 ? n : codec == CODEC_BF16 ? 1 : CODEC_BLOCK;
    size_t first = 0;

    while (codec != CODEC_F32 && word_is_finite(wire + codec_bytes(codec, first))) {
        first += length;
    }
    for (size_t i = first; i < n && i < first + length; i++) {
        if (!(fabsf(residual ? src[i] + residual[i] : src[i]) <= most)) {
            return i;
        }
    }
    return first;
}

static bool all_finite(const float *src, size_t n)
{
    float poison = 0; /* 0 x infinity is NaN, which stays */

    for (size_t i = 0; i < n; i++) {
        poison += src[i] * 0.0f;
    }
    return poison == 0;
}

/* The last values, which are no whole block: zeros behind them change nothing. */
static bool encode_rest(enum codec codec, const float *src, const float *residual,
                        float *ret_residual, size_t n, uint8_t *wire)
{
    float x[CODEC_BLOCK] = {0}, old[CODEC_BLOCK] = {0}, lost[CODEC_BLOCK];
    uint8_t block[2 * CODEC_BLOCK];

    memcpy(x, src, n * sizeof(*x));
    if (residual) {
        memcpy(old, residual, n * sizeof(*old));
    }
    const bool finite = kernels()->encode[codec](x, residual ? old : NULL, lost, 1, block);
    memcpy(wire, block, codec_bytes(codec, n));
    if (ret_residual) {
        memcpy(ret_residual, lost, n * sizeof(*lost));
    }
    return finite;
}

bool codec_encode(enum codec codec, const float *src, const float *residual, float *ret_residual,
                  size_t n, void *wire, size_t *ret_element)
{
    const size_t blocks = n / CODEC_BLOCK, whole = blocks * CODEC_BLOCK;
    bool finite;

    if (codec == CODEC_F32) {
        assert(residual == NULL && ret_residual == NULL);
        memcpy(wire, src, n * sizeof(float));
        finite = all_finite(src, n);
    } else {
        finite = kernels()->encode[codec](src, residual, ret_residual, blocks, wire);
        if (whole < n) {
            finite &= encode_rest(codec, src + whole, residual ? residual + whole : NULL,
                                  ret_residual ? ret_residual + whole : NULL, n - whole,
                                  (uint8_t *)wire + codec_bytes(codec, whole));
        }
    }
    if (!finite) {
        *ret_element = find_not_finite(codec, src, residual, n, wire);
    }
    return !finite;
}

bool codec_encode_scaled(enum codec codec, const float *src, const float *residual, float scale,
                         float *ret_residual, size_t n, void *wire, size_t *ret_element)
{
    float scaled[CODEC_CHUNK];
    bool bad = false;

    if (residual == NULL || scale == 1) {
        return codec_encode(codec, src, residual, ret_residual, n, wire, ret_element);
    }
    for (size_t first = 0; first < n; first += CODEC_CHUNK) {
        const size_t count = n - first < CODEC_CHUNK ? n - first : CODEC_CHUNK;
        float *const lost = ret_residual + first;
        size_t element;
        for (size_t i = 0; i < count; i++) {
            scaled[i] = residual[first + i] * scale;
        }
        if (codec_encode(codec, src + first, scaled, lost, count,
                         (uint8_t *)wire + codec_bytes(codec, first), &element)) {
            *ret_element = bad ? *ret_element : first + element;
            bad = true;
        }
        for (size_t i = 0; scale == 0 && i < count; i++) {
            lost[i] += residual[first + i];
        }
    }
    return bad;
}

/* ---- decoding ---- */

void codec_decode(enum codec codec, const void *wire, size_t n, float *dst)
{
    const size_t blocks = n / CODEC_BLOCK, whole = blocks * CODEC_BLOCK;
    uint8_t block[4 * CODEC_BLOCK] = {0};
    float rest[CODEC_BLOCK];

    kernels()->decode[codec](dst, wire, blocks);
    if (whole < n) {
        const size_t at = codec_bytes(codec, whole);
        memcpy(block, (const uint8_t *)wire + at, codec_bytes(codec, n) - at);
        kernels()->decode[codec](rest, block, 1);
        memcpy(dst + whole, rest, (n - whole) * sizeof(float));
    }
}

/* acc = or += values [first, first + n) of a source, first being a block's; @acc holds whole
 * blocks. */
static void add_source(double *acc, const struct codec_source *src, size_t first, size_t n,
                       bool is_first)
{
    const uint8_t *wire = (const uint8_t *)src->data + codec_bytes(src->codec, first);
    const size_t blocks = n / CODEC_BLOCK, whole = blocks * CODEC_BLOCK;
    uint8_t block[4 * CODEC_BLOCK] = {0};

    kernels()->add[src->codec](acc, wire, blocks, is_first);
    if (whole < n) {
        const size_t at = codec_bytes(src->codec, whole);
        memcpy(block, wire + at, codec_bytes(src->codec, n) - at);
        kernels()->add[src->codec](acc + whole, block, 1, is_first);
    }
}

/* The source that is not finite at the first value of the chunk where one is; -1 if all are. */
static int32_t find_culprit(const struct codec_source *src, uint32_t source_count, size_t first,
                            size_t n)
{
    float values[CODEC_CHUNK];
    int32_t culprit = -1;

    for (uint32_t s = 0; s < source_count; s++) {
        codec_decode(src[s].codec, (const uint8_t *)src[s].data + codec_bytes(src[s].codec, first),
                     n, values);
        for (size_t i = 0; i < n; i++) {
            if (!isfinite(values[i])) {
                culprit = (int32_t)s;
                n = i; /* others matter only before it */
            }
        }
    }
    return culprit;
}

/* True if every result is finite. */
static bool sum_chunk(float *dst, const struct codec_source *src, uint32_t source_count,
                      size_t first, size_t n, const struct kernel_how *how)
{
    const struct codec_kernels *codec = kernels();
    const size_t blocks = (n + CODEC_BLOCK - 1) / CODEC_BLOCK;
    struct kernel_how again = *how;
    double acc[CODEC_CHUNK];
    float results[CODEC_CHUNK];
    float *const to = n % CODEC_BLOCK == 0 ? dst + first : results;

    for (uint32_t s = 0; s < source_count; s++) {
        add_source(acc, &src[s], first, n, s == 0);
    }
    const bool finite = codec->finish(to, acc, blocks, how);
    if (!finite && how->scale == KERNEL_SCALE_RECIPROCAL) {
        again.scale = KERNEL_SCALE_DIVIDE; /* an infinite sum must not become NaN */
        (void)codec->finish(to, acc, blocks, &again);
    }
    if (to == results) {
        memcpy(dst + first, results, n * sizeof(float));
    }
    return finite;
}

bool codec_sum(float *dst, const struct codec_source *src, uint32_t source_count, size_t n,
               int64_t divisor, int32_t *ret_source)
{
    bool finite = true;
    int32_t culprit = -1;

    assert(divisor >= 0);
    if (source_count == 0 || divisor == 0) {
        memset(dst, 0, n * sizeof(float));
        return false;
    }
    const struct kernel_how how = kernel_divide_by(divisor);
    for (size_t first = 0; first < n; first += CODEC_CHUNK) {
        const size_t length = n - first < CODEC_CHUNK ? n - first : CODEC_CHUNK;
        if (sum_chunk(dst, src, source_count, first, length, &how)) {
            continue;
        }
        finite = false;
        if (culprit < 0) {
            culprit = find_culprit(src, source_count, first, length);
        }
    }
    if (!finite) {
        *ret_source = culprit;
    }
    return !finite;
}
