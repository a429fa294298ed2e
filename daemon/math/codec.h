/*
 * Smaller forms of f32 for the wire between nodes, with error feedback: what an encoding loses is
 * kept by the sender, as the bucket's residual, and joins the next step's values (Seide et al.,
 * "1-Bit Stochastic Gradient Descent", Interspeech 2014; Karimireddy et al., "Error Feedback Fixes
 * SignSGD", ICML 2019). A block's scale is the sender's alone, so nothing is agreed upon first.
 *
 * x = src + residual, rounded to f32 once; then, with x' the value that the wire stands for:
 *
 *   CODEC_F32   x' = x. It has no residual.
 *   CODEC_BF16  x' = x rounded to bf16, to nearest, ties to even. |x - x'| <= 2^-8 |x|, or 2^-134.
 *   CODEC_INT8  blocks of 64 values (the last may be shorter), each with a scale of its own:
 *               s = the smallest bf16 >= m^(1/4) / 127 for the largest magnitude m, at least 2^-31
 *               x' = (q s)^4 with the sign of q, for the q in -127 .. 127 that is nearest to x
 *               Roots and squares are each rounded to f32.
 *               |x - x'| <= |x|, and unless s is the least, |x - x'| <= 0.0165 m.
 *               One block is 2 bytes of scale and a byte for each value: 66 for 256.
 *
 * Adam moves a weight equally far whatever the size of its gradient, so small values matter too.
 * With equal steps, a value below m / 254 would arrive as rare large pulses, which inflate Adam's
 * second moment. With fourth powers, a value of m / 1000 is within 9 %, and only one below
 * m / (5 x 10^8) is 0. So a block may also span two weights.
 *
 * The new residual is x - x', rounded to f32, which is exact in bf16 and for |q| > 2. Over steps t,
 * the values that were decoded and the last residual therefore add up to what went in but for
 * rounding: |sum x' + residual - sum src| <= 2^-23 sum |x|. At the least scale, where m <= 2^-96,
 * the new residual is 0.
 *
 * Nothing is clipped. Values that are not finite, or round to what is not, are reported by
 * encoding, and travel: in bf16 as they are, in int8 as a block of NaN (also where a magnitude is
 * above CODEC_INT8_MAX, since x' could overflow). Their residual stays what it was, so that the
 * step can be skipped. Residuals are written to another array if the caller wants to go back.
 *
 * Everything is elementwise within a block, in f32 or wider, and gives the same bits on every
 * processor. Arrays may be cut at multiples of CODEC_BLOCK. Words are little endian. Any thread.
 */
#ifndef SEQSYNC_MATH_CODEC_H
#define SEQSYNC_MATH_CODEC_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define CODEC_BLOCK 64
#define CODEC_INT8_MAX 0x1.ep127f /* largest magnitude that CODEC_INT8 takes for finite */

enum codec {
    CODEC_F32 = 0,
    CODEC_BF16 = 1,
    CODEC_INT8 = 2,
    CODECS_N = 3,
};

/* One contribution of a sum, in the form it arrived in. Borrowed during a call. */
struct codec_source {
    enum codec codec;
    const void *data; /* codec_bytes() of it, of any alignment */
};

/* Bytes that @n values take. */
size_t codec_bytes(enum codec codec, size_t n);

/*
 * Encodes @n values of @src to @wire, of codec_bytes() bytes. @residual is what was lost before,
 * NULL for nothing; @ret_residual gets what is lost now, NULL if nobody wants it; both may be the
 * same, and are NULL for CODEC_F32. Nothing else overlaps.
 *
 * True if a value is not finite, or rounds to what is not; *ret_element is the first one then, and
 * not written otherwise. Somebody else may write to @src meanwhile: *ret_element is one of the @n
 * then, too.
 */
bool codec_encode(enum codec codec, const float *src, const float *residual, float *ret_residual,
                  size_t n, void *wire, size_t *ret_element);

/*
 * The same with x = src + @scale * residual, for sums over other counts than those that left the
 * residual. With a scale of 0 it waits: *ret_residual gets it besides what is lost now. The two are
 * not the same array, unless the scale is 1.
 */
bool codec_encode_scaled(enum codec codec, const float *src, const float *residual, float scale,
                         float *ret_residual, size_t n, void *wire, size_t *ret_element);

/* dst[i] = x', i < n: exactly. Who sends a result encoded takes it from here, too, so that all
 * ranks have equal bits. */
void codec_decode(enum codec codec, const void *wire, size_t n, float *dst);

/*
 * dst[i] = (x'[0][i] + x'[1][i] + ...) / divisor, i < n, straight from the wire: accumulated in f64
 * in the order of the sources, divided there and rounded to f32 once, as reduce_sum_f32() does, and
 * with the same bits as its sum of the decoded. Divisor, return value and *ret_source as there.
 */
bool codec_sum(float *dst, const struct codec_source *src, uint32_t source_count, size_t n,
               int64_t divisor, int32_t *ret_source);

#endif
