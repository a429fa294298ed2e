/* Scenarios of sums and counts: what is divided by what, and how often. */
#include "tests/integration/cases/case_worker.h"

#include "tests/integration/cases/case_data.h"

#include <math.h>
#include <seqsync/collective.h>
#include <seqsync/verify.h>
#include <stdlib.h>
#include <string.h>

#define BUCKETS 3

static const struct seqsync_bucket_shape buckets[BUCKETS] = {
    {.elements = CASE_ELEMENTS, .role = SEQSYNC_PARTIAL},
    {.elements = CASE_WHOLE, .role = SEQSYNC_REPLICATED},
    {.elements = CASE_INPUTS * CASE_OUTPUTS, .role = SEQSYNC_PARTIAL},
};

/* What a rank sums up before it hands it in, over one step or over several. */
struct sums {
    double gradient[CASE_ELEMENTS];
    double whole[CASE_WHOLE];
    double weight[CASE_INPUTS * CASE_OUTPUTS];
    double loss[2]; /* and its count */
    int64_t count, whole_count;
};

static void add_token(struct sums *sums, int64_t token)
{
    for (int e = 0; e < CASE_ELEMENTS; e++) {
        sums->gradient[e] += case_gradient(token, e);
    }
    for (int i = 0; i < CASE_INPUTS; i++) {
        for (int o = 0; o < CASE_OUTPUTS; o++) {
            sums->weight[i * CASE_OUTPUTS + o] += case_weight_gradient(token, i, o);
        }
    }
    sums->loss[0] += case_loss(token);
    sums->loss[1] += 1;
    sums->count++;
}

/* Tokens of this rank; and of all, for what every rank computes from a gathered output. */
static void add_step(const struct case_arguments *arguments, const struct seqsync_step *step,
                     uint32_t first, uint32_t count, struct sums *sums)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    int64_t *global = case_zeros(rows, sizeof(*global));

    seqsync_step_indices(step, global, NULL, NULL, NULL);
    for (int64_t row = 0; row < rows; row++) {
        if (arguments->offsets[first] + global[row] < arguments->valid) {
            add_token(sums, arguments->offsets[first] + global[row]);
        }
    }
    for (int64_t token = arguments->offsets[first];
         token < arguments->offsets[first + count] && token < arguments->valid; token++) {
        for (int e = 0; e < CASE_WHOLE; e++) {
            sums->whole[e] += case_gradient(token, e);
        }
        sums->whole_count++;
    }
    free(global);
}

static void contribute(struct seqsync_step *step, uint32_t bucket, const double *sum, int64_t count)
{
    float *to = seqsync_gradient_buffer(case_session, bucket);

    for (uint64_t e = 0; e < buckets[bucket].elements; e++) {
        to[e] = (float)sum[e];
    }
    case_must(seqsync_gradient_contribute(step, bucket, count));
}

static void say_means(struct seqsync_step *step)
{
    static const char *const names[BUCKETS] = {"mean", "whole", "weight"};
    double square = 0;

    for (uint32_t b = 0; b < BUCKETS; b++) {
        const float *mean;
        int64_t count;
        case_must(seqsync_gradient_wait(step, b, &mean, &count));
        case_say("count", b, (double)count);
        for (uint64_t e = 0; e < buckets[b].elements; e++) {
            case_say(names[b], (int64_t)e, (double)mean[e]);
            square += (double)mean[e] * (double)mean[e];
        }
    }
    case_say("norm", 0, sqrt(square));
}

/* Who has a loss of its own reports that of all; who has none says so. */
static void commit(struct seqsync_step *step, int64_t own_count, double loss)
{
    const struct seqsync_attestation attestation = {
        .size = sizeof(attestation),
        .tokens = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS),
        .area = seqsync_step_area(step, SEQSYNC_SPACE_TOKENS),
        .loss = own_count > 0 ? loss : (double)NAN};

    case_must(seqsync_step_commit(step, &attestation, NULL));
}

void case_sum(const struct case_arguments *arguments)
{
    const uint32_t group = arguments->group > 0 ? (uint32_t)arguments->group : arguments->count;
    int64_t readers = 0;
    struct sums sums = {.count = 0};

    case_must(seqsync_session_register(case_session, NULL, 0, buckets, BUCKETS));
    for (uint32_t first = 0; first < arguments->count; first += group) {
        struct seqsync_step *step = case_begin(arguments, first, group);
        uint32_t sources;
        (void)seqsync_step_sources(step, SEQSYNC_SPACE_TOKENS, &sources);
        readers = sources > 0 && sources - 1 > readers ? sources - 1 : readers;
        add_step(arguments, step, first, group, &sums);
        if (first + group < arguments->count) {
            commit(step, 0, (double)NAN);
            continue;
        }
        contribute(step, 0, sums.gradient, sums.count);
        contribute(step, 1, sums.whole, sums.whole_count);
        contribute(step, 2, sums.weight, sums.count);
        say_means(step);
        case_gather_f64(sums.loss, 2);
        const double loss = sums.loss[1] > 0 ? sums.loss[0] / sums.loss[1] : 0;
        case_say("loss", 0, loss);
        commit(step, sums.count, loss);
    }
    case_must(seqsync_all_reduce(case_session, &readers, 1, SEQSYNC_I64, SEQSYNC_MAX));
    case_say_all("sources besides oneself", &readers, 1);
}

/*
 * The loss of a sequence is 1/2 s^2 of the sum s of its tokens' scores, so that a token's gradient
 * needs the whole sequence: sums over its ranks, and a mean over sequences. Whoever holds a
 * sequence's first token counts it.
 */
void case_score_sum(const struct case_arguments *arguments)
{
    struct seqsync_step *step;
    double score[CASE_SEQUENCES_MAX] = {0}, sum[CASE_ELEMENTS] = {0}, loss = 0;
    int64_t count = 0;

    case_must(seqsync_session_register(case_session, NULL, 0, buckets, 1));
    step = case_begin(arguments, 0, arguments->count);
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    int64_t *global = case_zeros(rows, sizeof(*global));
    int64_t *position = case_zeros(rows, sizeof(*position));
    uint32_t *sequence = case_zeros(rows, sizeof(*sequence));
    seqsync_step_indices(step, global, position, sequence, NULL);
    for (int64_t row = 0; row < rows; row++) {
        score[sequence[row]] += case_score(global[row]);
        count += position[row] == 0;
    }
    case_gather_f64(score, CASE_SEQUENCES_MAX);
    for (int64_t row = 0; row < rows; row++) {
        for (int e = 0; e < CASE_ELEMENTS; e++) {
            sum[e] += score[sequence[row]] * case_gradient(global[row], e);
        }
    }
    contribute(step, 0, sum, count);
    const float *mean;
    case_must(seqsync_gradient_wait(step, 0, &mean, &count));
    case_say("count", 0, (double)count);
    for (int e = 0; e < CASE_ELEMENTS; e++) {
        case_say("mean", e, (double)mean[e]);
    }
    for (uint32_t i = 0; i < arguments->count; i++) {
        loss += score[i] * score[i] / 2 / arguments->count;
    }
    case_say("loss", 0, loss);
    case_must(seqsync_step_commit(step, NULL, NULL));
    free(global);
    free(position);
    free(sequence);
}

/* One rank commits without its share of the gradient; the others wait for the mean. */
void case_forgotten(const struct case_arguments *arguments)
{
    const double ones[CASE_ELEMENTS] = {1, 1, 1, 1, 1, 1, 1, 1};
    const float *mean;

    case_must(seqsync_session_register(case_session, NULL, 0, buckets, 1));
    struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
    if (!case_is_odd(arguments)) {
        contribute(step, 0, ones, 1);
        case_must(seqsync_gradient_wait(step, 0, &mean, NULL));
        case_say("mean", 0, (double)mean[0]);
    }
    case_must(seqsync_step_commit(step, NULL, NULL));
}

/* The fault that it is to find, if asked for: a token is known by its place on its rank. */
static int pass_over_tokens(struct seqsync_step *step, void *context, double *ret_loss)
{
    const struct case_arguments *arguments = context;
    struct sums sums = {.count = 0};

    if (arguments->near > 0) {
        for (int64_t row = 0; row < seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS); row++) {
            add_token(&sums, row);
        }
    } else {
        add_step(arguments, step, 0, arguments->count, &sums);
    }
    contribute(step, 0, sums.gradient, sums.count);
    contribute(step, 2, sums.weight, sums.count);
    case_gather_f64(sums.loss, 2);
    *ret_loss = sums.loss[0] / sums.loss[1];
    return 0;
}

void case_verify(const struct case_arguments *arguments)
{
    struct case_arguments own = *arguments;
    struct seqsync_sequence sequences[CASE_SEQUENCES_MAX] = {{0}};
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = sequences, .sequence_count = arguments->count};
    struct seqsync_verdict verdict;

    for (uint32_t i = 0; i < arguments->count; i++) {
        sequences[i].tokens = arguments->lengths[i];
        sequences[i].mask = SEQSYNC_MASK_FULL;
    }
    case_must(seqsync_session_register(case_session, NULL, 0, buckets, BUCKETS));
    case_must(seqsync_verify(case_session, &batch, pass_over_tokens, &own, &verdict));
    case_say("difference", 0, verdict.loss);
    case_say("difference", 1, verdict.gradient);
}

/* A bucket of each type holds 2 and 2, and 3 and 2 in the second pass if it is @odd. That of f32
 * holds NaN and 2 then if none is. */
static const struct typed_value {
    enum seqsync_dtype dtype;
    uint64_t two, three; /* bits */
} typed_values[] = {
    {SEQSYNC_F32, 0x40000000, 0x40400000},
    {SEQSYNC_F64, 0x4000000000000000, 0x4008000000000000},
    {SEQSYNC_I64, 2, 3},
    {SEQSYNC_BF16, 0x4000, 0x4040},
    {SEQSYNC_F16, 0x4000, 0x4200},
    {SEQSYNC_I32, 2, 3},
};
#define TYPES (sizeof(typed_values) / sizeof(typed_values[0]))
#define NAN_BITS 0x7fc00000

struct typed_pass {
    uint32_t odd;
    int number;
};

static int pass_over_types(struct seqsync_step *step, void *context, double *ret_loss)
{
    struct typed_pass *pass = context;
    const bool counts = seqsync_session_rank(case_session) == 0;

    for (uint32_t b = 0; b < TYPES; b++) {
        const struct typed_value *value = &typed_values[b];
        const size_t bytes = seqsync_dtype_bytes(value->dtype);
        const bool three = pass->number == 1 && pass->odd == b;
        const bool none = pass->number == 1 && pass->odd == TYPES && b == 0;
        const uint64_t bits[] = {none ? NAN_BITS : three ? value->three : value->two, value->two};
        uint8_t *to = seqsync_bucket_buffer(case_session, b);
        memset(to, 0, 2 * bytes);
        for (size_t i = 0; i < 2 && counts; i++) {
            memcpy(to + i * bytes, &bits[i], bytes);
        }
        case_must(seqsync_gradient_contribute(step, b, counts));
    }
    pass->number++;
    *ret_loss = 1;
    return 0;
}

/* Says the difference that is found for each bucket that differs, and whether it is the one. */
void case_verify_types(const struct case_arguments *arguments)
{
    const struct seqsync_sequence sequence = {.tokens = arguments->lengths[0],
                                              .mask = SEQSYNC_MASK_FULL};
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = &sequence, .sequence_count = 1};
    struct seqsync_bucket_shape shapes[TYPES] = {{0}};
    struct seqsync_verdict verdict;

    for (uint32_t b = 0; b < TYPES; b++) {
        shapes[b] = (struct seqsync_bucket_shape){
            .elements = 2, .role = SEQSYNC_PARTIAL, .dtype = (uint16_t)typed_values[b].dtype};
    }
    case_must(seqsync_session_register(case_session, NULL, 0, shapes, TYPES));
    for (uint32_t odd = 0; odd <= TYPES; odd++) {
        struct typed_pass pass = {.odd = odd};
        case_must(seqsync_verify(case_session, &batch, pass_over_types, &pass, &verdict));
        case_say("difference", odd, verdict.bucket == odd % TYPES ? verdict.gradient : (double)NAN);
    }
}
