/*
 * A worker of the cases (test_cases_*.c): one scenario, one job.
 *
 * usage: case_worker SCENARIO [NAME=VALUE ...]
 */
#include "tests/integration/cases/case_worker.h"

#include "tests/integration/cases/case_data.h"

#include <seqsync/collective.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct seqsync_session *case_session;

void case_must(int r)
{
    if (r != 0) {
        printf("rank %d failed %s: %s\n", seqsync_session_rank(case_session),
               seqsync_status_name(r), seqsync_session_error(case_session));
        fflush(stdout);
        seqsync_session_close(case_session);
        exit(3);
    }
}

void case_wrong(const char *format, ...)
{
    va_list args;

    printf("rank %d: ", seqsync_session_rank(case_session));
    va_start(args, format);
    vprintf(format, args);
    va_end(args);
    printf("\n");
    exit(4);
}

void *case_zeros(int64_t count, size_t size)
{
    void *memory = calloc((size_t)count + 1, size);

    if (memory == NULL) {
        case_wrong("out of memory");
    }
    return memory;
}

float case_uniform(uint64_t stream, int64_t counter)
{
    const uint64_t bits = seqsync_random_u64(CASE_SEED, stream, (uint64_t)counter);

    return (float)(int32_t)(bits >> 40) * 0x1p-23f - 1.0f;
}

bool case_is_odd(const struct case_arguments *arguments)
{
    return seqsync_session_rank(case_session) == arguments->rank;
}

struct seqsync_step *case_begin(const struct case_arguments *arguments, uint32_t first,
                                uint32_t count)
{
    struct seqsync_sequence sequences[CASE_SEQUENCES_MAX] = {{0}};
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = count,
                                        .placement = (uint32_t)arguments->placement,
                                        .context_role = (uint32_t)arguments->role,
                                        .seed = CASE_SEED};
    struct seqsync_step *step;

    for (uint32_t i = 0; i < count; i++) {
        sequences[i].tokens = arguments->lengths[first + i];
        sequences[i].context_tokens = arguments->context;
        sequences[i].sample_id = first + i;
        sequences[i].mask = (uint32_t)arguments->mask;
        sequences[i].window_left = arguments->mask == SEQSYNC_MASK_WINDOW ? 5 : 0;
        sequences[i].block_tokens = arguments->frame;
        if (arguments->mask == SEQSYNC_MASK_BLOCKS) {
            sequences[i].prefix_tokens = 3;
            sequences[i].block_tokens = 7;
        }
    }
    case_must(seqsync_step_begin(case_session, &batch, &step));
    return step;
}

static void gather(void *values, int64_t count, enum seqsync_dtype dtype)
{
    const int64_t most = SEQSYNC_ALL_REDUCE_BYTES_MAX / 8;

    for (int64_t at = 0; at < count; at += most) {
        const int64_t n = count - at < most ? count - at : most;
        case_must(seqsync_all_reduce(case_session, (char *)values + at * 8, (size_t)n, dtype,
                                     SEQSYNC_SUM));
    }
}

void case_gather_f64(double *values, int64_t count)
{
    gather(values, count, SEQSYNC_F64);
}

void case_gather_i64(int64_t *values, int64_t count)
{
    gather(values, count, SEQSYNC_I64);
}

void case_say(const char *name, int64_t index, double value)
{
    printf("%s[%lld] = %a\n", name, (long long)index, value);
}

void case_say_all(const char *name, const int64_t *values, int64_t count)
{
    printf("%s =", name);
    for (int64_t i = 0; i < count; i++) {
        printf(" %lld", (long long)values[i]);
    }
    printf("\n");
}

static const struct {
    const char *name;
    void (*run)(const struct case_arguments *arguments);
} scenarios[] = {
    {"sum", case_sum},
    {"score", case_score_sum},
    {"numbers", case_numbers},
    {"order", case_order},
    {"exchange", case_exchange},
    {"late", case_late},
    {"links", case_links},
    {"window", case_window},
    {"transposed", case_transposed},
    {"halo", case_halo},
    {"forgotten", case_forgotten},
    {"verify", case_verify},
    {"verify types", case_verify_types},
    {"versions", case_versions},
    {"attend", case_attend},
    {"heads", case_heads},
    {"places", case_places},
    {"train", case_train},
    {"slopes", case_slopes},
    {"documents", case_documents},
};

static void parse_lengths(const char *text, struct case_arguments *arguments)
{
    char *end = NULL;

    for (; *text != '\0' && arguments->count < CASE_SEQUENCES_MAX; text = end + (*end == ',')) {
        const uint32_t i = arguments->count++;
        arguments->lengths[i] = strtoll(text, &end, 10);
        arguments->offsets[i + 1] = arguments->offsets[i] + arguments->lengths[i];
    }
}

/* false: there is no such name. */
static bool parse(const char *argument, struct case_arguments *arguments)
{
    const struct {
        const char *name;
        int64_t *value;
    } names[] = {
        {"group", &arguments->group},         {"valid", &arguments->valid},
        {"placement", &arguments->placement}, {"mask", &arguments->mask},
        {"context", &arguments->context},     {"role", &arguments->role},
        {"updates", &arguments->updates},     {"scored", &arguments->scored},
        {"exchanges", &arguments->exchanges}, {"heads", &arguments->heads},
        {"head_dim", &arguments->head_dim},   {"rank", &arguments->rank},
        {"near", &arguments->near},           {"frame", &arguments->frame},
        {"split", &arguments->split},         {"holds", &arguments->holds},
    };
    const char *value = strchr(argument, '=');
    const size_t length = value != NULL ? (size_t)(value - argument) : 0;

    if (length == strlen("lengths") && strncmp(argument, "lengths", length) == 0) {
        parse_lengths(value + 1, arguments);
        return true;
    }
    for (size_t i = 0; i < sizeof(names) / sizeof(names[0]); i++) {
        if (length == strlen(names[i].name) && strncmp(argument, names[i].name, length) == 0) {
            *names[i].value = strtoll(value + 1, NULL, 10);
            return true;
        }
    }
    return false;
}

int main(int argc, char **argv)
{
    struct case_arguments arguments = {.valid = INT64_MAX,
                                       .placement = SEQSYNC_PLACE_CONTIGUOUS,
                                       .mask = SEQSYNC_MASK_FULL,
                                       .role = SEQSYNC_SHARDED,
                                       .exchanges = 1,
                                       .heads = 2,
                                       .head_dim = 4,
                                       .split = SEQSYNC_SPLIT_KEYS,
                                       .rank = -1};
    size_t scenario = 0;

    while (argc > 1 && scenario < sizeof(scenarios) / sizeof(scenarios[0]) &&
           strcmp(argv[1], scenarios[scenario].name) != 0) {
        scenario++;
    }
    for (int i = 2; i < argc; i++) {
        if (!parse(argv[i], &arguments)) {
            fprintf(stderr, "case_worker: %s is no argument\n", argv[i]);
            return 64;
        }
    }
    if (argc < 2 || scenario == sizeof(scenarios) / sizeof(scenarios[0])) {
        fprintf(stderr, "usage: case_worker SCENARIO [NAME=VALUE ...]\n");
        return 64;
    }
    /* Sums that are no numbers are to be seen. */
    const struct seqsync_session_options options = {.size = sizeof(options),
                                                    .nonfinite = SEQSYNC_NONFINITE_PASS};
    case_must(seqsync_session_open(strcmp(argv[1], "verify types") == 0 ? &options : NULL,
                                   &case_session));
    scenarios[scenario].run(&arguments);
    case_must(seqsync_barrier(case_session));
    case_session = seqsync_session_close(case_session);
    return 0;
}
