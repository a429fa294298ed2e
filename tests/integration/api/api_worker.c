/* Worker of test_api and bench_layers: api_worker MODE NUMBER... */
#include "tests/integration/api/api_worker.h"

#include <math.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define ARGS_MAX 8

struct seqsync_session *session;

void die(const char *format, ...)
{
    char text[1600];
    va_list args;

    va_start(args, format);
    (void)vsnprintf(text, sizeof(text), format, args);
    va_end(args);
    printf("failed: %s\n", text);
    seqsync_session_leave(session, text);
    exit(EXIT_FAILURE);
}

void must(int status)
{
    if (status != 0) {
        die("%s: %s", seqsync_status_name(status), seqsync_session_error(session));
    }
}

void must_attend(int status)
{
    if (status != 0) {
        die("%s: %s", seqsync_status_name(status), seqsync_attention_error());
    }
}

void *allocate(int64_t count, size_t bytes)
{
    void *memory = calloc((size_t)count + 1, bytes);

    expect(memory != NULL);
    return memory;
}

int64_t *indices_of(const struct seqsync_step *step, enum seqsync_space space)
{
    uint32_t count;
    const struct seqsync_chunk *chunks = seqsync_step_chunks(
        step, seqsync_space_is_tokens(space) ? SEQSYNC_SPACE_TOKENS : space, &count);
    int64_t *indices = allocate(seqsync_step_rows(step, space), sizeof(*indices));

    for (uint32_t c = 0; c < count; c++) {
        for (int64_t i = 0; i < chunks[c].count; i++) {
            indices[chunks[c].row + i] = chunks[c].first + i;
        }
    }
    return indices;
}

float datum(uint32_t tensor, int64_t token, int64_t column)
{
    uint64_t x = ((uint64_t)tensor << 48) + ((uint64_t)token << 20) + (uint64_t)column;

    for (int round = 0; round < 3; round++) {
        x = (x ^ x >> 29) * UINT64_C(0x9e3779b97f4a7c15);
    }
    return (float)(x >> 56) / 128 - 1;
}

double get(const void *array, int64_t i, uint32_t dtype)
{
    if (dtype == SEQSYNC_F32) {
        return (double)((const float *)array)[i];
    }
    const int bits = ((const uint16_t *)array)[i];
    const int digits = dtype == SEQSYNC_BF16 ? 7 : 10;
    const int bias = dtype == SEQSYNC_BF16 ? 127 : 15;
    const int exponent = (bits & 0x7fff) >> digits;
    const int fraction = bits & ((1 << digits) - 1);
    const double size = exponent == 0 ? ldexp(fraction, 1 - bias - digits)
                                      : ldexp(fraction + (1 << digits), exponent - bias - digits);

    return bits >> 15 ? -size : size;
}

void put(void *array, int64_t i, uint32_t dtype, float value)
{
    uint32_t bits;

    memcpy(&bits, &value, sizeof(bits));
    if (dtype == SEQSYNC_F32) {
        ((float *)array)[i] = value;
    } else if (dtype == SEQSYNC_BF16 || value == 0) {
        ((uint16_t *)array)[i] = (uint16_t)(bits >> 16);
    } else {
        ((uint16_t *)array)[i] =
            (uint16_t)((bits >> 16 & 0x8000) | (((bits & 0x7fffffff) >> 13) - ((127 - 15) << 10)));
    }
}

void fill(void *to, uint32_t tensor, struct rows rows, int64_t width, int64_t stride,
          uint32_t dtype)
{
    for (int64_t row = 0; row < rows.count; row++) {
        for (int64_t i = 0; i < width; i++) {
            put(to, row * stride + i, dtype, datum(tensor, rows.tokens[row], i));
        }
    }
}

void publish(struct seqsync_step *step, uint32_t layer, uint32_t tensor)
{
    struct seqsync_layer added = {.size = sizeof(added)};
    void *k;
    void *v;

    must(seqsync_step_layer(step, layer, &added));
    const enum seqsync_space space = (enum seqsync_space)added.shape.space;
    const int64_t k_width = (int64_t)added.shape.heads_kv * added.shape.head_dim;
    const int64_t v_width = (int64_t)added.shape.heads_kv * added.value_dim;
    int64_t *tokens = indices_of(step, space);
    const struct rows rows = {tokens, seqsync_step_rows(step, space)};
    must(seqsync_layer_buffer(step, layer, &k, &v));
    fill(k, tensor, rows, k_width, k_width, added.dtype);
    fill(v, tensor + 1, rows, v_width, v_width, added.dtype);
    must(seqsync_kv_publish(step, layer));
    free(tokens);
}

int main(int argc, char **argv)
{
    static const struct {
        const char *name;
        void (*run)(const int64_t *args);
    } modes[] = {{"options", run_options}, {"reuse", run_reuse},      {"many", run_many},
                 {"memory", run_memory},   {"loaders", run_loaders},  {"documents", run_documents},
                 {"rounds", run_rounds},   {"disorder", run_disorder}};
    int64_t args[ARGS_MAX] = {0};

    for (int i = 2; i < argc && i < 2 + ARGS_MAX; i++) {
        args[i - 2] = strtoll(argv[i], NULL, 10);
    }
    for (size_t i = 0; argc > 1 && i < sizeof(modes) / sizeof(*modes); i++) {
        if (strcmp(argv[1], modes[i].name) == 0) {
            seqsync_attention_init();
            must(seqsync_session_open(NULL, &session));
            must(seqsync_session_register(session, NULL, 0, NULL, 0));
            modes[i].run(args);
            seqsync_session_close(session);
            return EXIT_SUCCESS;
        }
    }
    die("no such mode");
}
