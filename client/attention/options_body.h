/*
 * Soft-capping, ALiBi and dropout: adjust(), drop() and options_gradient() of kernels.h; a part of
 * kernels_body.h. Both passes compute a logit and a mask bit with the same functions.
 */

#define DROPOUT_STEP 0x9e3779b9u

static const float lane_floats[16] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
static const uint32_t lane_numbers[16] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};

/*
 * tanh(y) = (e - 1) / (e + 1) with e = 2^z and z = 2 log2(e) y. The argument is z. As in
 * vec_exp2(), z = n + r; e - 1 is formed from the Taylor series of 2^r - 1, so that the result
 * keeps its relative accuracy near 0.
 */
KERNEL_TARGET static inline vec vec_tanh(vec z)
{
    const vec magic = vec_set(12582912.0f + 127.0f);

    z = vec_min(vec_set(60.0f), vec_max(vec_set(-60.0f), z));
    const vec t = vec_add(z, magic);
    const vec r = vec_sub(z, vec_sub(t, magic));
    const vec power = vec_exponent(t);
    vec p = vec_fma(vec_set(1.52527338e-5f), r, vec_set(1.54035304e-4f));

    p = vec_fma(p, r, vec_set(1.33335581e-3f));
    p = vec_fma(p, r, vec_set(9.61812911e-3f));
    p = vec_fma(p, r, vec_set(5.55041087e-2f));
    p = vec_fma(p, r, vec_set(2.40226507e-1f));
    p = vec_fma(p, r, vec_set(6.93147181e-1f));
    p = vec_fma(vec_mul(p, r), power, vec_sub(power, vec_set(1.0f)));
    return vec_div(p, vec_add(p, vec_set(2.0f)));
}

/* The options at VEC_WIDTH neighboring columns of one row. */
struct lanes {
    vec distance;  /* key - query */
    bits counter;  /* a + k * DROPOUT_STEP of the dropout mask */
    uint32_t salt; /* b of the dropout mask */
    float cap;
    float to_tanh;
    float slope;
    int32_t drop_below;
};

KERNEL_TARGET static inline struct lanes lanes_at(const struct score_options *options, int32_t row,
                                                  int32_t column)
{
    const uint64_t query = options->query + (uint64_t)row;
    const uint64_t key = options->key + (uint64_t)column;
    const uint64_t row_seed = dropout_mix(options->head_seed, query);
    bits numbers;

    memcpy(&numbers, lane_numbers, sizeof(numbers));
    return (struct lanes){
        .distance = vec_add(vec_set((float)(int64_t)(key - query)), vec_load(lane_floats)),
        .counter = numbers * DROPOUT_STEP + ((uint32_t)key * DROPOUT_STEP + (uint32_t)row_seed),
        .salt = (uint32_t)(row_seed >> 32),
        .cap = options->cap,
        .to_tanh = options->cap != 0 ? (float)(2 * M_LOG2E) / options->cap : 0,
        .slope = options->slope,
        .drop_below = options->drop_below,
    };
}

KERNEL_TARGET static inline void lanes_advance(struct lanes *lanes)
{
    lanes->distance = vec_add(lanes->distance, vec_set(VEC_WIDTH));
    lanes->counter += VEC_WIDTH * DROPOUT_STEP;
}

/* The adjusted logits. With a cap, @ret_derivative gets their derivative by @x. */
KERNEL_TARGET static inline vec lanes_adjust(const struct lanes *lanes, vec x, vec *ret_derivative)
{
    if (lanes->cap != 0) {
        const vec t = vec_tanh(vec_mul(x, vec_set(lanes->to_tanh)));

        *ret_derivative = vec_mul(vec_sub(vec_set(1.0f), t), vec_add(vec_set(1.0f), t));
        x = vec_mul(t, vec_set(lanes->cap));
    }
    return vec_fma(vec_of(bits_of(lanes->distance) & 0x7fffffff), vec_set(-lanes->slope), x);
}

/* All ones in the lanes that dropout keeps. */
KERNEL_TARGET static inline bits lanes_kept(const struct lanes *lanes)
{
    bits x = lanes->counter;

    x = (x ^ x >> 16) * 0x85ebca6bu + lanes->salt;
    x = (x ^ x >> 13) * 0xc2b2ae35u;
    return (bits)((signed_bits)(x >> 8) > lanes->drop_below - 1);
}

KERNEL_TARGET static void adjust(const struct score_block *block,
                                 const struct score_options *options)
{
    for (int32_t r = 0; r < block->rows; r++) {
        float *x = block->scores + r * block->stride;
        const int64_t n = block->last[r];
        struct lanes lanes = lanes_at(options, r, block->first[r]);
        vec unused;

        for (int64_t i = block->first[r]; i < n; i += VEC_WIDTH, lanes_advance(&lanes)) {
            vec_store_upto(x + i, n - i,
                           lanes_adjust(&lanes, vec_load_upto(x + i, n - i), &unused));
        }
    }
}

KERNEL_TARGET static void drop(const struct score_block *block, const struct score_options *options)
{
    for (int32_t r = 0; r < block->rows; r++) {
        float *x = block->scores + r * block->stride;
        const int64_t n = block->last[r];
        struct lanes lanes = lanes_at(options, r, block->first[r]);

        for (int64_t i = block->first[r]; i < n; i += VEC_WIDTH, lanes_advance(&lanes)) {
            vec_store_upto(x + i, n - i,
                           vec_of(bits_of(vec_load_upto(x + i, n - i)) & lanes_kept(&lanes)));
        }
    }
}

KERNEL_TARGET static void options_gradient(const struct score_block *block,
                                           const struct score_options *options, float *d_scores,
                                           const float *shift, const float *delta)
{
    for (int32_t r = 0; r < block->rows; r++) {
        float *x = block->scores + r * block->stride;
        float *d = d_scores + r * block->stride;
        const vec s = vec_set(shift[r]);
        const vec e = vec_set(delta[r]);
        const int64_t n = block->last[r];
        struct lanes lanes = lanes_at(options, r, block->first[r]);

        for (int64_t i = block->first[r]; i < n; i += VEC_WIDTH, lanes_advance(&lanes)) {
            const bits kept = lanes.drop_below > 0 ? lanes_kept(&lanes) : ~(bits){0};
            vec derivative = vec_set(1.0f);
            const vec p =
                vec_weight(lanes_adjust(&lanes, vec_load_upto(x + i, n - i), &derivative), s);
            const vec d_p = vec_of(bits_of(vec_load_upto(d + i, n - i)) & kept);

            vec_store_upto(x + i, n - i, vec_of(bits_of(p) & kept));
            vec_store_upto(d + i, n - i, vec_mul(vec_mul(p, derivative), vec_sub(d_p, e)));
        }
        row_hide(x, block->first[r], block->last[r], block->columns);
        row_hide(d, block->first[r], block->last[r], block->columns);
    }
}
