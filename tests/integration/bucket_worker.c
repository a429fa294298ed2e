/*
 * A worker that registers buckets of every type and sums them, in steps of one token per rank.
 *
 * usage: bucket_worker types STEPS           every type, in both roles
 *        bucket_worker exact STEPS           a bucket of f32, which travels exactly
 *        bucket_worker bf16 STEPS [STAGES [TYPE]]
 *                                            likewise encoded, on so many ways: 2, or 3 with teams.
 *                                            TYPE: of the bucket, "bf16" or "f16"; also of exact
 *        bucket_worker int8 STEPS [STAGES [TYPE]]
 *        bucket_worker skip STEPS            as int8, with a step in the middle of 10^30 times the
 *                                            values and a NaN, which is skipped and is no part of
 *                                            the digest
 *        bucket_worker resume STEPS          as int8, half of it in another session with other
 *                                            buckets, which takes the residual over
 *        bucket_worker uneven STEPS          as int8, rank 0 counting nearly nothing in odd steps
 *        bucket_worker small STEPS [RANK]    buckets that ranks of one node sum themselves; every
 *                                            fourth step has an infinity and is skipped; RANK (or
 *                                            "all") leaves them to the daemon
 *        bucket_worker pages STEPS FAULTS    a bucket of 16 MiB and one of 4 MiB, which ranks sum
 *                                            themselves; no step has more page faults than that
 *        bucket_worker overflow 1            counts whose sum has no 64 bits
 *
 * Of encoded buckets, each result and the sum of all are compared with the exact ones, within
 * bounds that follow from the formats (gradient.h).
 *
 * Values of the types are small multiples of 1/4 (or integers), so that every sum is exact in every
 * type; the expected ones are computed here, from the ranks' formula, without what is under test.
 * The last buckets of integers are of large ones, whose sums wrap around, and those of bf16 and f16
 * have sums with more bits than the type.
 *
 * Prints "rank R digest D short S" when it is done, S being the sums without the daemon; an error
 * as "rank R failed CODE: TEXT", with exit status 3; a wrong value is 4.
 */
#include "tests/integration/worker.h"

#include <inttypes.h>
#include <math.h>
#include <seqsync/collective.h>
#include <seqsync/gradient.h>
#include <seqsync/parameter.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>

#define TYPES 6
#define BUCKETS (3 * TYPES)
#define ELEMENTS_MAX 530000
#define PERIOD ((size_t)160) /* elements after which all values come again */

static int32_t ranks;
static uint64_t digest = UINT64_C(14695981039346656037);
static struct seqsync_bucket_shape shapes[BUCKETS];

static size_t bytes_of(uint32_t dtype)
{
    return dtype == SEQSYNC_F64 || dtype == SEQSYNC_I64    ? 8
           : dtype == SEQSYNC_BF16 || dtype == SEQSYNC_F16 ? 2
                                                           : 4;
}

/* f16, and bf16 by its definition: a double with fewer bits, rounded to nearest, to even if there
 * are two. Values here are 0 or normal. */
static uint16_t half_of(uint32_t dtype, double value)
{
    const int bits = dtype == SEQSYNC_BF16 ? 7 : 10, bias = dtype == SEQSYNC_BF16 ? 127 : 15;
    const int less = 52 - bits;
    uint64_t word;

    memcpy(&word, &value, sizeof(word));
    const uint16_t sign = (uint16_t)(word >> 63 << 15);
    word &= INT64_MAX;
    if (word == 0) {
        return 0;
    }
    word = (word + (UINT64_C(1) << (less - 1)) - 1 + (word >> less & 1)) >> less;
    return (uint16_t)(sign | (word - ((uint64_t)(1023 - bias) << bits)));
}

/* FNV-1a, of words of eight bytes. */
static void digest_bytes(const void *bytes, size_t count)
{
    for (size_t i = 0; i < count; i += sizeof(uint64_t)) {
        uint64_t word = 0;
        memcpy(&word, (const uint8_t *)bytes + i,
               count - i < sizeof(word) ? count - i : sizeof(word));
        digest = (digest ^ word) * UINT64_C(1099511628211);
        digest ^= digest >> 32;
    }
}

static void store(uint32_t dtype, void *array, size_t i, double value)
{
    switch (dtype) {
    case SEQSYNC_F64:
        ((double *)array)[i] = value;
        break;
    case SEQSYNC_I64:
        ((int64_t *)array)[i] = (int64_t)value;
        break;
    case SEQSYNC_I32:
        ((int32_t *)array)[i] = (int32_t)value;
        break;
    case SEQSYNC_BF16:
    case SEQSYNC_F16:
        ((uint16_t *)array)[i] = half_of(dtype, value);
        break;
    default:
        ((float *)array)[i] = (float)value;
        break;
    }
}

static bool is_integer(uint32_t dtype)
{
    return dtype == SEQSYNC_I32 || dtype == SEQSYNC_I64;
}

/* -16 .. 15: of 32 ranks, the sum of multiples of 1/4 has 11 bits at most; a mean of a sum that is
 * a multiple of the ranks is exact. */
static double value_of(uint32_t bucket, uint64_t step, int32_t of, size_t i)
{
    const uint32_t dtype = shapes[bucket].dtype;
    const int64_t number = (int64_t)((i * 31 + step * 7 + (uint64_t)of * 13 + bucket) % 32) - 16;

    if (bucket >= 2 * TYPES && (dtype == SEQSYNC_BF16 || dtype == SEQSYNC_F16)) {
        /* More ones than the type can add to it one by one, none of which may be lost on the way.
         */
        return of > 0 ? 1 : dtype == SEQSYNC_BF16 ? 256 : 2048;
    }
    return is_integer(dtype) ? (double)number : (double)number / 4;
}

/* The bytes that the result must have: of one element, at @to. */
static void expect(uint32_t bucket, uint64_t step, size_t i, void *to)
{
    const struct seqsync_bucket_shape *shape = &shapes[bucket];
    const bool replicated = shape->role == SEQSYNC_REPLICATED;
    double sum = 0;

    for (int32_t r = 0; r < (replicated ? 1 : ranks); r++) {
        sum += value_of(bucket, step, r, i);
    }
    if (bucket >= 2 * TYPES && is_integer(shape->dtype)) {
        const uint64_t each = (UINT64_C(1) << (8 * bytes_of(shape->dtype) - 1)) - 1 - i % 5;
        const uint64_t wrapped = each * (uint64_t)ranks;
        memcpy(to, &wrapped, bytes_of(shape->dtype));
        return;
    }
    const double mean = sum / (replicated ? 1 : ranks);
    /* A quotient that is no number of the type is rounded to f32 first, as all are. */
    store(shape->dtype, to, 0,
          is_integer(shape->dtype)      ? sum
          : shape->dtype == SEQSYNC_F64 ? mean
                                        : (double)(float)mean);
}

/* The first elements again and again. */
static void repeat(void *array, size_t elements, size_t bytes)
{
    for (size_t at = PERIOD; at < elements; at += PERIOD) {
        memcpy((uint8_t *)array + at * bytes, array,
               (elements - at < PERIOD ? elements - at : PERIOD) * bytes);
    }
}

static void fill(uint32_t bucket, uint64_t step)
{
    const uint32_t dtype = shapes[bucket].dtype;
    void *buffer = seqsync_bucket_buffer(session, bucket);

    for (size_t i = 0; i < PERIOD && i < shapes[bucket].elements; i++) {
        if (bucket >= 2 * TYPES && dtype == SEQSYNC_I32) {
            ((int32_t *)buffer)[i] = INT32_MAX - (int32_t)(i % 5);
        } else if (bucket >= 2 * TYPES && dtype == SEQSYNC_I64) {
            ((int64_t *)buffer)[i] = INT64_MAX - (int64_t)(i % 5);
        } else {
            store(dtype, buffer, i, value_of(bucket, step, rank, i));
        }
    }
    repeat(buffer, shapes[bucket].elements, bytes_of(dtype));
}

static void compare(uint32_t bucket, uint64_t step, const void *result, int64_t count)
{
    const size_t bytes = bytes_of(shapes[bucket].dtype);
    const uint8_t *at = result;
    uint64_t period[PERIOD] = {0};

    if (count != (shapes[bucket].role == SEQSYNC_REPLICATED ? 1 : ranks)) {
        printf("rank %d: bucket %u counts %" PRId64 "\n", rank, bucket, count);
        exit(4);
    }
    for (size_t i = 0; i < PERIOD; i++) {
        expect(bucket, step, i, &period[i]);
    }
    for (size_t i = 0; i < shapes[bucket].elements; i++) {
        uint64_t got = 0;
        memcpy(&got, at + i * bytes, bytes);
        if (got != period[i % PERIOD]) {
            printf("rank %d: bucket %u of type %u, element %zu is %" PRIx64 " not %" PRIx64 "\n",
                   rank, bucket, shapes[bucket].dtype, i, got, period[i % PERIOD]);
            exit(4);
        }
    }
    digest_bytes(at, shapes[bucket].elements * bytes);
}

/* One rank's values of all types reach the others bit by bit. */
static void parameters(void)
{
    void *values[BUCKETS];
    int r;

    for (uint32_t b = 0; b < BUCKETS; b++) {
        const size_t bytes = bytes_of(shapes[b].dtype);
        values[b] = calloc(shapes[b].elements, bytes);
        for (size_t i = 0; i < PERIOD && i < shapes[b].elements && rank == ranks - 1; i++) {
            store(shapes[b].dtype, values[b], i, value_of(b, 99, rank, i));
        }
        repeat(values[b], rank == ranks - 1 ? shapes[b].elements : 0, bytes);
    }
    if (rank == ranks - 1) {
        r = seqsync_parameter_publish(session, (const float *const *)(const void *)values);
    } else {
        r = seqsync_parameter_pull(session, ranks - 1, (float *const *)(void *)values);
    }
    check(r);
    for (uint32_t b = 0; b < BUCKETS; b++) {
        const size_t bytes = bytes_of(shapes[b].dtype);
        uint64_t period[PERIOD] = {0};
        for (size_t i = 0; i < PERIOD; i++) {
            store(shapes[b].dtype, &period[i], 0, value_of(b, 99, ranks - 1, i));
        }
        for (size_t i = 0; i < shapes[b].elements; i++) {
            if (memcmp(&period[i % PERIOD], (uint8_t *)values[b] + i * bytes, bytes) != 0) {
                printf("rank %d: parameter %zu of bucket %u is wrong\n", rank, i, b);
                exit(4);
            }
        }
        free(values[b]);
    }
}

/* A bucket of another type has no f32. */
static void misuse(struct seqsync_step *step, uint32_t bucket)
{
    const float *mean;

    if (shapes[bucket].dtype != SEQSYNC_F32 &&
        (seqsync_gradient_buffer(session, bucket) != NULL ||
         seqsync_gradient_wait(step, bucket, &mean, NULL) != SEQSYNC_ERR_INVALID)) {
        printf("rank %d: bucket %u passes for f32\n", rank, bucket);
        exit(4);
    }
}

/* A step needs a batch; this one gives each rank a token. */
static struct seqsync_step *begin_step(void)
{
    const struct seqsync_sequence sequence = {.tokens = ranks, .mask = SEQSYNC_MASK_FULL};
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = &sequence, .sequence_count = 1};
    struct seqsync_step *step;

    check(seqsync_step_begin(session, &batch, &step));
    return step;
}

static void one_step(uint64_t number)
{
    struct seqsync_step *step = begin_step();
    const void *result;
    int64_t count;
    int skip;

    for (uint32_t b = 0; b < BUCKETS; b++) {
        fill(b, number);
        check(seqsync_gradient_contribute(step, b, 1));
    }
    for (uint32_t b = 0; b < BUCKETS; b++) {
        misuse(step, b);
        check(seqsync_bucket_wait(step, b, &result, &count));
        compare(b, number, result, count);
    }
    check(seqsync_step_commit(step, NULL, &skip));
    if (skip != 0) {
        printf("rank %d is told to skip step %" PRIu64 "\n", rank, number);
        exit(4);
    }
}

/* ---- wire formats ---- */

#define WIRE_ELEMENTS ((size_t)300001)

static uint32_t wire_dtype = SEQSYNC_F32;

#define WIRE_TURNS 8 /* steps with values of their own */

/* -1 .. 1; most of it stays from step to step, so that what an encoding loses of it would add up.
 * One in 64 is so small that int8 has nothing but its residual. */
static float wire_value(uint64_t step, int32_t of, size_t i)
{
    const uint64_t mixed = (i * 2654435761u + (uint64_t)of * 40503u) * UINT64_C(0x9E3779B97F4A7C15);
    const float base = i % 64 == 5 ? 0x1p-9f : (float)(int32_t)(mixed >> 32) * 0x1p-31f;
    const float value = base * (0.75f + (float)(step % WIRE_TURNS) / 32);

    /* Rounded to multiples of 2^-7, which every type has: beside 2^16 there are no others. */
    return wire_dtype == SEQSYNC_F32 ? value : value + 0x1.8p16f - 0x1.8p16f;
}

static double half_value(uint16_t half)
{
    const int bits = wire_dtype == SEQSYNC_BF16 ? 7 : 10,
              bias = wire_dtype == SEQSYNC_BF16 ? 127 : 15;
    const int exponent = (half & 0x7fff) >> bits;
    const double fraction = (double)(half & ((1u << bits) - 1));
    const double size = exponent == 0
                            ? ldexp(fraction, 1 - bias - bits)
                            : ldexp(fraction + (double)(1u << bits), exponent - bias - bits);

    return half >> 15 != 0 ? -size : size;
}

static double half_values[UINT16_MAX + 1]; /* of the type; all are made at once */

static double wire_load(const void *array, size_t i)
{
    return wire_dtype == SEQSYNC_F32 ? (double)((const float *)array)[i]
                                     : half_values[((const uint16_t *)array)[i]];
}

/* The elements lie in buckets one after another; bucket b begins at wire_first[b]. */
static uint32_t wire_buckets;
static size_t wire_first[3];
static float *carried; /* what another session's encodings lost: joins the next step's sums */

static void wire_register(uint32_t wire, const size_t *first, uint32_t count)
{
    struct seqsync_bucket_shape wires[2];

    wire_buckets = count;
    memcpy(wire_first, first, (count + 1) * sizeof(*first));
    for (uint32_t b = 0; b < count; b++) {
        wires[b] = (struct seqsync_bucket_shape){.elements = first[b + 1] - first[b],
                                                 .role = SEQSYNC_PARTIAL,
                                                 .dtype = (uint16_t)wire_dtype,
                                                 .wire = (uint16_t)wire};
    }
    check(seqsync_session_register(session, NULL, 0, wires, count));
}

/* The exact mean of each element in @step. */
static const double *wire_means(uint64_t step)
{
    static double *means[WIRE_TURNS];
    double **of_turn = &means[step % WIRE_TURNS];

    if (*of_turn == NULL) {
        *of_turn = calloc(WIRE_ELEMENTS, sizeof(**of_turn));
        for (int32_t r = 0; r < ranks; r++) {
            for (size_t i = 0; i < WIRE_ELEMENTS; i++) {
                (*of_turn)[i] += (double)wire_value(step, r, i);
            }
        }
        for (size_t i = 0; i < WIRE_ELEMENTS; i++) {
            (*of_turn)[i] /= ranks;
        }
    }
    return *of_turn;
}

/* Adds a result and its exact value to @sum and @exact, and holds them within @limit. */
static void wire_compare(uint64_t step, uint32_t bucket, const void *mean, double limit,
                         double *sum, double *exact)
{
    const double *wanted = wire_means(step);

    for (size_t i = wire_first[bucket]; i < wire_first[bucket + 1]; i++) {
        const double got = wire_load(mean, i - wire_first[bucket]);
        sum[i] += got;
        exact[i] += wanted[i];
        if (!(fabs(got - wanted[i]) <= limit)) {
            printf("rank %d: step %" PRIu64 ", element %zu is %g, not %g\n", rank, step, i, got,
                   wanted[i]);
            exit(4);
        }
    }
    digest_bytes(mean, (wire_first[bucket + 1] - wire_first[bucket]) * bytes_of(wire_dtype));
}

/* Skipped steps have values beyond all others: what they leave behind would show. */
static int64_t wire_weight = 1; /* what each rank counts; a power of two, so that means are exact */

static void wire_fill(uint64_t step, bool skipped, uint32_t bucket)
{
    void *to = seqsync_bucket_buffer(session, bucket);

    for (size_t i = wire_first[bucket]; i < wire_first[bucket + 1]; i++) {
        const float value = wire_value(step, rank, i) * (skipped ? 1e30f : (float)wire_weight) +
                            (carried != NULL && rank == 0 ? carried[i] : 0);
        store(wire_dtype, to, i - wire_first[bucket], (double)value);
    }
    if (skipped && rank == 0) {
        ((float *)to)[0] = NAN;
    }
}

static void wire_step(uint64_t step, bool skipped, double limit, double *sum, double *exact)
{
    struct seqsync_step *at = begin_step();
    const void *mean;
    int skip;

    for (uint32_t b = 0; b < wire_buckets; b++) {
        wire_fill(step, skipped, b);
        check(seqsync_gradient_contribute(at, b, wire_weight));
    }
    for (uint32_t b = 0; b < wire_buckets; b++) {
        check(seqsync_bucket_wait(at, b, &mean, NULL));
        if (!skipped) {
            wire_compare(step, b, mean, limit, sum, exact);
        }
    }
    check(seqsync_step_commit(at, NULL, &skip));
    if ((skip != 0) != skipped) {
        printf("rank %d: skip is %d in step %" PRIu64 "\n", rank, skip, step);
        exit(4);
    }
}

/* Nobody has anything: the mean is 0, and nothing else is different afterwards. */
static void wire_empty_step(void)
{
    struct seqsync_step *at = begin_step();
    const float *mean;
    int64_t count;

    memset(seqsync_gradient_buffer(session, 0), 0, WIRE_ELEMENTS * sizeof(*mean));
    check(seqsync_gradient_contribute(at, 0, 0));
    check(seqsync_gradient_wait(at, 0, &mean, &count));
    for (size_t i = 0; i < WIRE_ELEMENTS; i++) {
        if (mean[i] != 0 || count != 0) {
            printf("rank %d: the mean of nothing has %g at %zu\n", rank, (double)mean[i], i);
            exit(4);
        }
    }
    check(seqsync_step_commit(at, NULL, NULL));
}

static double wire_rounding(void)
{
    return wire_dtype == SEQSYNC_F32 ? 0x1p-23 : wire_dtype == SEQSYNC_BF16 ? 0x1p-9 : 0x1p-12;
}

/*
 * Values are at most 1. In bf16 a mean is wrong by 2^-8 for the partials, and as much for itself,
 * and for the partials of teams if there are any. In int8 half a step is 0.0165 of the largest
 * (1.02 with residuals): a single mean is wrong by the residuals of two steps. And each is rounded
 * to its type.
 */
static double wire_limit(uint32_t wire, uint32_t stages)
{
    return wire_rounding() + (wire == SEQSYNC_WIRE_INT8   ? stages * 0.0337
                              : wire == SEQSYNC_WIRE_BF16 ? stages * 0x1.02p-8
                                                          : 0);
}

static void wire_within(const double *sum, const double *exact, double limit)
{
    for (size_t i = 0; i < WIRE_ELEMENTS; i++) {
        if (!(fabs(sum[i] - exact[i]) <= limit)) {
            printf("rank %d: element %zu adds up to %g, not %g\n", rank, i, sum[i], exact[i]);
            exit(4);
        }
    }
}

/*
 * Sums over steps are wrong by the last residuals only, 0.0169 for each encoding.
 */
static double wire_limit_of_sums(uint32_t wire, uint64_t steps, uint32_t stages)
{
    return wire == SEQSYNC_WIRE_INT8 ? stages * 0.0169 + (double)steps * 2 * wire_rounding()
                                     : wire_limit(wire, stages) * (double)steps;
}

static void wire_run(uint32_t wire, uint64_t steps, uint32_t stages, bool skips)
{
    /* What is much too large shows at once, what is a little in the sum of many steps. */
    const int64_t other = steps < 20 ? 64 : 2;
    const size_t first[] = {0, WIRE_ELEMENTS};
    double *sum = calloc(2 * WIRE_ELEMENTS, sizeof(*sum)), *exact = sum + WIRE_ELEMENTS;

    wire_register(wire, first, 1);
    for (uint64_t step = 1; step <= steps; step++) {
        if (skips && step == steps / 2) {
            wire_step(step, true, 0, NULL, NULL);
            wire_empty_step();
        }
        wire_weight = step % 2 == 0 ? other : 1;
        wire_step(step, false, wire_limit(wire, stages), sum, exact);
    }
    wire_within(sum, exact, wire_limit_of_sums(wire, steps, stages));
    free(sum);
}

/* With what the encodings lost, sums over steps are wrong only by what f32 rounds on the way. */
static void resume_part(uint64_t from, uint64_t to, uint32_t stages, const size_t *first,
                        uint32_t buckets)
{
    double *sum = calloc(2 * WIRE_ELEMENTS, sizeof(*sum)), *exact = sum + WIRE_ELEMENTS;
    float *residual = malloc(WIRE_ELEMENTS * sizeof(*residual));

    wire_register(SEQSYNC_WIRE_INT8, first, buckets);
    for (size_t i = 0; i < WIRE_ELEMENTS && carried != NULL; i++) {
        exact[i] = (double)carried[i] / ranks;
    }
    for (uint64_t step = from; step <= to; step++) {
        wire_step(step, false, wire_limit(SEQSYNC_WIRE_INT8, stages), sum, exact);
        free(carried);
        carried = NULL;
    }
    if (buckets == 1) {
        wire_empty_step(); /* the residual waits */
    }
    for (uint32_t b = 0; b < buckets; b++) {
        check(seqsync_residual_take(session, b, residual + first[b]));
    }
    for (size_t i = 0; i < WIRE_ELEMENTS; i++) {
        sum[i] += (double)residual[i] / ranks;
    }
    wire_within(sum, exact, (double)(to - from + 1) * stages * 0x1p-23);
    digest_bytes(residual, WIRE_ELEMENTS * sizeof(*residual));
    carried = residual;
    free(sum);
}

static void resume_run(uint64_t steps, uint32_t stages)
{
    const size_t whole[] = {0, WIRE_ELEMENTS}, cut[] = {0, 100003, WIRE_ELEMENTS};
    struct seqsync_session_options options;

    resume_part(1, steps / 2, stages, whole, 1);
    seqsync_session_close(session);
    seqsync_session_options_init(&options);
    check(seqsync_session_open(&options, &session));
    resume_part(steps / 2 + 1, steps, stages, cut, 2);
}

/* ---- ranks that count unlike each other ---- */

#define UNEVEN_COUNT 1000000 /* of all ranks, in each step */

/* What one token left of small values beside a large one is as little in the means that follow,
 * however much its rank counts then. Nobody else has any. */
static void uneven_step(bool first)
{
    const int64_t others = first ? UNEVEN_COUNT - 1 : UNEVEN_COUNT / 2;
    float *to = seqsync_gradient_buffer(session, 0);
    struct seqsync_step *at = begin_step();
    const float *mean;
    int64_t count;

    for (size_t i = 0; i < WIRE_ELEMENTS; i++) {
        to[i] = !first || rank != 0 ? 0 : i % 64 == 0 ? 1 : 0.0035f;
    }
    check(seqsync_gradient_contribute(at, 0, rank == 0 ? UNEVEN_COUNT - others : others));
    check(seqsync_gradient_wait(at, 0, &mean, &count));
    for (size_t i = 0; i < WIRE_ELEMENTS; i++) {
        if (count != UNEVEN_COUNT || !(fabsf(mean[i]) <= (first ? 1.1e-6f : 1e-7f))) {
            printf("rank %d: element %zu is %g of %" PRId64 "\n", rank, i, (double)mean[i], count);
            exit(4);
        }
    }
    digest_bytes(mean, WIRE_ELEMENTS * sizeof(*mean));
    check(seqsync_step_commit(at, NULL, NULL));
}

static void uneven_run(uint64_t steps)
{
    const size_t first[] = {0, WIRE_ELEMENTS};

    wire_register(SEQSYNC_WIRE_INT8, first, 1);
    for (uint64_t step = 1; step <= steps; step++) {
        uneven_step(step % 2 == 1);
    }
}

/* ---- small buckets ---- */

#define SMALL_BUCKETS 4
static const uint64_t small_elements[SMALL_BUCKETS] = {1, 1001, 16384, 50000};

/* In odd steps the last result is not waited for, and still the step is whole. */
static void small_step(uint64_t step)
{
    const bool skipped = step % 4 == 0;
    struct seqsync_step *at = begin_step();
    const float *mean;
    int64_t count;
    int skip;

    for (uint32_t b = 0; b < SMALL_BUCKETS; b++) {
        float *to = seqsync_gradient_buffer(session, b);
        for (size_t i = 0; i < small_elements[b]; i++) {
            to[i] = wire_value(step + b, rank, i);
        }
        if (skipped && b == 2 && rank == (int32_t)step % ranks) {
            to[small_elements[b] / 2] = INFINITY;
        }
        check(seqsync_gradient_contribute(at, b, rank + 1));
    }
    for (uint32_t b = 0; b < SMALL_BUCKETS - step % 2; b++) {
        check(seqsync_gradient_wait(at, b, &mean, &count));
        if (count != (int64_t)ranks * (ranks + 1) / 2) {
            printf("rank %d: bucket %u counts %" PRId64 "\n", rank, b, count);
            exit(4);
        }
        if (!skipped) {
            digest_bytes(mean, small_elements[b] * sizeof(mean[0]));
        }
    }
    check(seqsync_step_commit(at, NULL, &skip));
    if ((skip != 0) != skipped) {
        printf("rank %d: skip is %d in step %" PRIu64 "\n", rank, skip, step);
        exit(4);
    }
}

static void small_run(uint64_t steps)
{
    struct seqsync_bucket_shape small[SMALL_BUCKETS];

    for (uint32_t b = 0; b < SMALL_BUCKETS; b++) {
        small[b] =
            (struct seqsync_bucket_shape){.elements = small_elements[b], .role = SEQSYNC_PARTIAL};
    }
    check(seqsync_session_register(session, NULL, 0, small, SMALL_BUCKETS));
    for (uint64_t step = 1; step <= steps; step++) {
        small_step(step);
    }
}

/* ---- pages ---- */

#define PAGES ((size_t)4096)
#define SMALL_PAGES ((size_t)1024)

/* Writes all of the contribution and reads all of the result. */
static void pages_step(uint64_t step, long faults_max)
{
    struct seqsync_step *at = begin_step();
    struct rusage before, after;
    const float *mean;

    getrusage(RUSAGE_THREAD, &before);
    for (uint32_t b = 0; b < wire_buckets; b++) {
        wire_fill(step, false, b);
        check(seqsync_gradient_contribute(at, b, 1));
        check(seqsync_gradient_wait(at, b, &mean, NULL));
        digest_bytes(mean, (wire_first[b + 1] - wire_first[b]) * sizeof(mean[0]));
    }
    getrusage(RUSAGE_THREAD, &after);
    check(seqsync_step_commit(at, NULL, NULL));
    if (after.ru_minflt - before.ru_minflt > faults_max) {
        printf("rank %d: %ld pages had to be fetched in step %" PRIu64 "\n", rank,
               after.ru_minflt - before.ru_minflt, step);
        exit(4);
    }
}

static void pages_run(uint64_t steps, long faults_max)
{
    const size_t page = 4096 / sizeof(float);
    const size_t first[] = {0, PAGES * page, (PAGES + SMALL_PAGES) * page};

    wire_register(SEQSYNC_WIRE_EXACT, first, 2);
    for (uint64_t step = 1; step <= steps; step++) {
        pages_step(step, faults_max);
    }
}

static void overflow_run(void)
{
    const size_t first[] = {0, 1000};
    const float *mean;

    wire_register(SEQSYNC_WIRE_EXACT, first, 1);
    struct seqsync_step *at = begin_step();
    check(seqsync_gradient_contribute(at, 0, INT64_MAX / ranks + 1));
    check(seqsync_gradient_wait(at, 0, &mean, NULL));
}

static void types_run(uint64_t steps)
{
    static const uint16_t types[TYPES] = {SEQSYNC_F32, SEQSYNC_F64, SEQSYNC_BF16,
                                          SEQSYNC_F16, SEQSYNC_I32, SEQSYNC_I64};

    for (uint32_t b = 0; b < BUCKETS; b++) {
        shapes[b] = (struct seqsync_bucket_shape){
            .elements = b < TYPES ? ELEMENTS_MAX - b : 1 + 97 * b,
            .role = b / TYPES == 1 ? SEQSYNC_REPLICATED : SEQSYNC_PARTIAL,
            .dtype = types[b % TYPES]};
    }
    check(seqsync_session_register(session, NULL, 0, shapes, BUCKETS));
    parameters();
    for (uint64_t step = 1; step <= steps; step++) {
        one_step(step);
    }
}

int main(int argc, char **argv)
{
    const char *what = argc > 1 ? argv[1] : "";
    const uint64_t steps = argc > 2 ? strtoull(argv[2], NULL, 10) : 1;
    const uint32_t stages = argc > 3 ? (uint32_t)strtoul(argv[3], NULL, 10) : 2;
    const bool skips = strcmp(what, "skip") == 0;
    const char *own = getenv("RANK");
    struct seqsync_session_options options;
    struct seqsync_session_counters counters;

    if (argc > 3 && strcmp(what, "small") == 0 && own != NULL &&
        (strcmp(argv[3], own) == 0 || strcmp(argv[3], "all") == 0)) {
        setenv("SEQSYNC_COLLECTIVES", "daemon", 1);
    }
    seqsync_session_options_init(&options);
    options.nonfinite = SEQSYNC_NONFINITE_SKIP;
    const int r = seqsync_session_open(&options, &session);
    if (argc > 4) {
        wire_dtype = strcmp(argv[4], "bf16") == 0 ? SEQSYNC_BF16 : SEQSYNC_F16;
        for (uint32_t half = 0; half <= UINT16_MAX; half++) {
            half_values[half] = half_value((uint16_t)half);
        }
    }
    rank = seqsync_session_rank(session);
    ranks = seqsync_session_world_size(session);
    check(r);
    if (strcmp(what, "types") == 0) {
        types_run(steps);
    } else if (strcmp(what, "exact") == 0) {
        wire_run(SEQSYNC_WIRE_EXACT, steps, stages, false);
    } else if (strcmp(what, "bf16") == 0) {
        wire_run(SEQSYNC_WIRE_BF16, steps, stages, false);
    } else if (strcmp(what, "int8") == 0 || skips) {
        wire_run(SEQSYNC_WIRE_INT8, steps, stages, skips);
    } else if (strcmp(what, "resume") == 0) {
        resume_run(steps, stages);
    } else if (strcmp(what, "uneven") == 0) {
        uneven_run(steps);
    } else if (strcmp(what, "small") == 0) {
        small_run(steps);
    } else if (strcmp(what, "pages") == 0) {
        pages_run(steps, argc > 3 ? atol(argv[3]) : 0);
    } else if (strcmp(what, "overflow") == 0) {
        overflow_run();
    } else {
        return 2;
    }
    seqsync_session_counters(session, &counters);
    printf("rank %d digest %016" PRIx64 " short %" PRIu64 "\n", rank, digest,
           counters.short_collectives);
    free(carried);
    seqsync_session_close(session);
    return 0;
}
