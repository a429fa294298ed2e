/* Attention with every option: by the _operands calls, and by definition in double precision. */
#ifndef SEQSYNC_TESTS_UNIT_TEST_ATTENTION_OPERANDS_H
#define SEQSYNC_TESTS_UNIT_TEST_ATTENTION_OPERANDS_H

#include "client/attention/tile.h"

/* The bf16 products for any processor. */
extern const struct bf16_kernels bf16_emulated;

enum { INPUT_Q, INPUT_K, INPUT_V, INPUT_D_O, INPUTS_N };
enum { RESULT_DQ, RESULT_DK, RESULT_DV, RESULT_O, RESULT_LSE, RESULTS_N };

struct example {
    struct seqsync_attention_shape shape; /* size is filled in; value_dim and dtype are not 0 */
    struct seqsync_tile tile;
    const struct kernels *kernels; /* NULL: those of the process */
    uint64_t seed;
    float dropout;
    bool by_head; /* one call for each head, with single_head */
    /* Keys from here on are a second tile; 0: one tile. */
    int64_t second_tile;
    float *inputs[INPUTS_N]; /* values that the dtype has */
};

/* Result i has the shape of input i. Rows of all but lse end in unused elements. */
struct results {
    float *of[RESULTS_N];
};

int64_t example_stride(const struct example *example, int tensor);
int64_t example_count(const struct example *example, int tensor);

/* Fills the inputs with values of -size .. size, and their unused elements with NaN. */
void example_init(struct example *example, float size);
void example_deinit(struct example *example);

/* Both passes. Makes no cmocka assertion, so any thread may call it; aborts if a call fails. */
struct results results_compute(const struct example *example);
struct results results_by_definition(const struct example *example);
void results_free(struct results *results);

bool results_equal(const struct example *example, const struct results *a, const struct results *b);

/* The largest difference in @tensor over the largest value of @reference; infinite for a NaN. */
double results_error(const struct example *example, const struct results *found,
                     const struct results *reference, int tensor);

/* The dropout mask as <seqsync/attention.h> states it. */
bool pair_is_kept(uint64_t seed, int32_t head, int64_t query, int64_t key, float dropout);

#endif
