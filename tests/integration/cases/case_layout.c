/* Scenarios of indices and layouts: which token, which axis, which element, which step. */
#include "tests/integration/cases/case_worker.h"

#include "tests/integration/cases/case_data.h"

#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

#define AXES 3 /* of a video's positions: frame, row, column of a grid of any x 3 x 4 */
#define LAYERS 2

static int64_t axis_of(int64_t position, int axis)
{
    return axis == 0 ? position / 12 : axis == 1 ? position / 4 % 3 : position % 4;
}

static int64_t kept(const struct seqsync_step *step, int layer, int64_t token)
{
    return (int64_t)(seqsync_random_u64(seqsync_step_seed(step),
                                        (uint64_t)(CASE_STREAM_DROPOUT + layer), (uint64_t)token) >>
                     63);
}

/* What this rank's tokens get: placed by global index, so that the sum over ranks is the whole. */
struct numbers {
    int64_t *held, *position, *sequence, *label, *axes, *dropped, *dropped_again, *sigma;
    int64_t tokens;
};

static void place(const struct seqsync_step *step, struct numbers *to)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    int64_t *global = case_zeros(rows, sizeof(*global)),
            *position = case_zeros(rows, sizeof(*position)),
            *label = case_zeros(rows, sizeof(*label));
    uint32_t *sequence = case_zeros(rows, sizeof(*sequence));

    seqsync_step_indices(step, global, position, sequence, label);
    for (int64_t row = 0; row < rows; row++) {
        const int64_t at = global[row];
        to->held[at] += 1;
        to->position[at] = position[row];
        to->sequence[at] = sequence[row];
        to->label[at] = label[row];
        for (int axis = 0; axis < AXES; axis++) {
            to->axes[axis * to->tokens + at] = axis_of(position[row], axis);
        }
        for (int layer = 0; layer < LAYERS; layer++) {
            to->dropped[layer * to->tokens + at] = kept(step, layer, at);
        }
        to->sigma[at] = (int64_t)(seqsync_random_u64(seqsync_step_seed(step), CASE_STREAM_SIGMA,
                                                     sequence[row]) >>
                                  32);
    }
    /* The backward computes the forward again: other order, same numbers. */
    for (int layer = LAYERS; layer-- > 0;) {
        for (int64_t row = rows; row-- > 0;) {
            to->dropped_again[layer * to->tokens + global[row]] = kept(step, layer, global[row]);
        }
    }
    free(global);
    free(position);
    free(label);
    free(sequence);
}

void case_numbers(const struct case_arguments *arguments)
{
    struct seqsync_step *step;
    struct numbers numbers = {.tokens = arguments->offsets[arguments->count]};
    const struct {
        const char *name;
        int64_t **values;
        int64_t width;
    } fields[] = {
        {"held", &numbers.held, 1},
        {"position", &numbers.position, 1},
        {"sequence", &numbers.sequence, 1},
        {"label", &numbers.label, 1},
        {"axes", &numbers.axes, AXES},
        {"dropped", &numbers.dropped, LAYERS},
        {"dropped again", &numbers.dropped_again, LAYERS},
        {"sigma", &numbers.sigma, 1},
    };

    case_must(seqsync_session_register(case_session, NULL, 0, NULL, 0));
    step = case_begin(arguments, 0, arguments->count);
    for (size_t f = 0; f < sizeof(fields) / sizeof(fields[0]); f++) {
        *fields[f].values = case_zeros(fields[f].width * numbers.tokens, sizeof(int64_t));
    }
    place(step, &numbers);
    for (size_t f = 0; f < sizeof(fields) / sizeof(fields[0]); f++) {
        case_gather_i64(*fields[f].values, fields[f].width * numbers.tokens);
        case_say_all(fields[f].name, *fields[f].values, fields[f].width * numbers.tokens);
        free(*fields[f].values);
    }
    case_must(seqsync_step_commit(step, NULL, NULL));
}

/* ---- keys and values that say where they belong ---- */

static float code(const struct case_arguments *arguments, int64_t token, int64_t element,
                  int64_t step)
{
    return (float)(token * arguments->heads * arguments->head_dim + element + 4096 * step);
}

static void publish(const struct case_arguments *arguments, struct seqsync_step *step,
                    uint32_t exchange)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS),
                  width = arguments->heads * arguments->head_dim;
    const int64_t number = (int64_t)seqsync_step_number(step);
    int64_t *global = case_zeros(rows, sizeof(*global));
    float *k, *v;

    seqsync_step_indices(step, global, NULL, NULL, NULL);
    case_must(seqsync_kv_buffer(step, exchange, &k, &v));
    for (int64_t i = 0; i < rows * width; i++) {
        k[i] = code(arguments, global[i / width], i % width, number);
        v[i] = -k[i] - 0.5f;
    }
    case_must(seqsync_kv_publish(step, exchange));
    free(global);
}

/* Reads every tile's keys, and returns to their holders what was read of them. */
static void read_tiles(const struct case_arguments *arguments, struct seqsync_step *step,
                       uint32_t exchange)
{
    const int64_t width = arguments->heads * arguments->head_dim;
    const int64_t number = (int64_t)seqsync_step_number(step);
    float *return_k, *return_v;
    const float *k, *v;
    uint32_t count;
    const struct seqsync_tile *tile = seqsync_step_tiles(step, SEQSYNC_SPACE_TOKENS, &count);

    case_must(seqsync_return_buffer(step, exchange, &return_k, &return_v));
    for (const struct seqsync_tile *t = tile; t < tile + count; t++) {
        case_must(seqsync_kv_wait(step, exchange, t->source, &k, &v));
        for (int64_t i = 0; i < t->k_count * width; i++) {
            const float want = code(arguments, t->k_first + i / width, i % width, number);
            const int64_t from = t->k_row * width + i, to = t->return_row * width + i;
            if (k[from] != want || v[from] != -want - 0.5f) {
                case_wrong("step %lld: element %lld of key %lld is %g, not %g", (long long)number,
                           (long long)(i % width), (long long)(t->k_first + i / width),
                           (double)k[from], (double)want);
            }
            if (t->return_row >= 0) {
                return_k[to] = k[from];
                return_v[to] = v[from];
            }
        }
    }
    case_must(seqsync_return_publish(step, exchange));
}

/* What comes back is each element as it was sent, as often as other ranks read it. */
static void take_back(const struct case_arguments *arguments, struct seqsync_step *step,
                      uint32_t exchange, int64_t *ret_readers)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS),
                  width = arguments->heads * arguments->head_dim;
    const int64_t number = (int64_t)seqsync_step_number(step);
    int64_t *global = case_zeros(rows, sizeof(*global));
    const float *k, *v;

    seqsync_step_indices(step, global, NULL, NULL, NULL);
    case_must(seqsync_return_wait(step, exchange, &k, &v));
    for (int64_t i = 0; i < rows * width; i++) {
        const int64_t token = global[i / width];
        const float sent = code(arguments, token, i % width, number);
        if (i % width == 0) {
            ret_readers[token] = (int64_t)(v[i] / (-sent - 0.5f));
        }
        const float readers = (float)ret_readers[token];
        if (k[i] != readers * sent || v[i] != readers * (-sent - 0.5f)) {
            case_wrong("element %lld of token %lld came back as %g, not %g times %g",
                       (long long)(i % width), (long long)token, (double)k[i], (double)readers,
                       (double)sent);
        }
    }
    free(global);
}

static void must_be_invalid(int r, const char *what)
{
    if (r != SEQSYNC_ERR_INVALID) {
        case_wrong("%s is answered %s", what, seqsync_status_name(r));
    }
}

/* Two values a row, by its token. */
static void expect_in_order(const int64_t *rows, int64_t tokens, const char *what)
{
    for (int64_t i = 0; i < 2 * tokens; i++) {
        if (rows[i] != 1000 * (i / 2) + i % 2) {
            case_wrong("%s: value %lld is %lld", what, (long long)i, (long long)rows[i]);
        }
    }
}

/* Rows of all ranks as an all-gather brings them, with and without the plan's way back. */
static void gather_by_hand(struct seqsync_step *step, const int64_t *own, int64_t tokens)
{
    const int64_t ranks = seqsync_session_world_size(case_session);
    int64_t *counts = case_zeros(ranks, sizeof(*counts)),
            *order = case_zeros(tokens, sizeof(*order)),
            *gathered = case_zeros(2 * tokens, sizeof(*gathered)),
            *rows = case_zeros(2 * tokens, sizeof(*rows));
    bool was_in_order = true;

    counts[seqsync_session_rank(case_session)] = 2 * seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    case_gather_i64(counts, ranks);
    case_must(seqsync_all_gather(case_session, NULL, own, gathered, counts, NULL, SEQSYNC_I64));
    case_must(seqsync_step_order(step, order));
    for (int64_t i = 0; i < 2 * tokens; i++) {
        rows[i] = gathered[2 * order[i / 2] + i % 2];
        was_in_order = was_in_order && order[i / 2] == i / 2;
    }
    expect_in_order(rows, tokens, "an all-gather in the plan's order");
    case_say("in order without it", 0, was_in_order);
    free(counts);
    free(order);
    free(gathered);
    free(rows);
}

void case_order(const struct case_arguments *arguments)
{
    const int32_t root = seqsync_session_world_size(case_session) - 1;

    case_must(seqsync_session_register(case_session, NULL, 0, NULL, 0));
    struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
    const int64_t count = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    const int64_t tokens = seqsync_step_total(step, SEQSYNC_SPACE_TOKENS);
    int64_t *global = case_zeros(count, sizeof(*global)),
            *own = case_zeros(2 * count, sizeof(*own)),
            *rows = case_zeros(2 * tokens, sizeof(*rows));
    seqsync_step_indices(step, global, NULL, NULL, NULL);
    for (int64_t i = 0; i < 2 * count; i++) {
        own[i] = 1000 * global[i / 2] + i % 2;
    }
    must_be_invalid(seqsync_step_order(step, NULL), "an order into nothing");
    must_be_invalid(seqsync_step_gather(step, -1, own, 0, SEQSYNC_I64, rows), "rows of nothing");
    must_be_invalid(seqsync_step_gather(step, root + 1, own, 2, SEQSYNC_I64, rows), "a root");
    must_be_invalid(seqsync_step_gather(step, -1, own, 2, SEQSYNC_I64, NULL), "rows into nothing");
    case_must(seqsync_step_gather(step, -1, own, 2, SEQSYNC_I64, rows));
    expect_in_order(rows, tokens, "gathered for all");
    for (int64_t i = 0; i < 2 * tokens; i++) {
        rows[i] = -1;
    }
    case_must(seqsync_step_gather(step, root, own, 2, SEQSYNC_I64,
                                  seqsync_session_rank(case_session) == root ? rows : NULL));
    if (seqsync_session_rank(case_session) == root) {
        expect_in_order(rows, tokens, "gathered for the last rank");
    }
    gather_by_hand(step, own, tokens);
    case_must(seqsync_step_commit(step, NULL, NULL));
    free(global);
    free(own);
    free(rows);
}

static void register_exchanges(int64_t count, int64_t heads, int64_t head_dim)
{
    struct seqsync_exchange_shape *shapes = case_zeros(count, sizeof(*shapes));

    for (int64_t i = 0; i < count; i++) {
        shapes[i] = (struct seqsync_exchange_shape){.space = SEQSYNC_SPACE_TOKENS,
                                                    .heads_kv = (int32_t)heads,
                                                    .head_dim = (int32_t)head_dim};
    }
    case_must(seqsync_session_register(case_session, shapes, (uint32_t)count, NULL, 0));
    free(shapes);
}

void case_exchange(const struct case_arguments *arguments)
{
    const int64_t tokens = arguments->offsets[arguments->count];

    register_exchanges(arguments->exchanges, arguments->heads, arguments->head_dim);
    struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
    for (uint32_t e = 0; e < (uint32_t)arguments->exchanges; e++) {
        int64_t *readers = case_zeros(tokens, sizeof(*readers));
        publish(arguments, step, e);
        read_tiles(arguments, step, e);
        take_back(arguments, step, e, readers);
        case_gather_i64(readers, tokens);
        case_say_all("readers", readers, tokens);
        free(readers);
    }
    struct seqsync_session_counters counters;
    seqsync_session_counters(case_session, &counters);
    int64_t bytes[2] = {(int64_t)counters.kv_local_bytes, (int64_t)counters.kv_remote_bytes};
    case_gather_i64(bytes, 2);
    case_say_all("bytes of own and other nodes", bytes, 2);
    case_must(seqsync_step_commit(step, NULL, NULL));
}

static void say_now(const char *what)
{
    printf("%s\n", what);
    fflush(stdout);
}

/*
 * In the second step one rank stops before it writes its keys, while the memory still holds those
 * of the first step and the others wait for them.
 */
void case_late(const struct case_arguments *arguments)
{
    register_exchanges(1, arguments->heads, arguments->head_dim);
    for (int i = 0; i < 2; i++) {
        struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
        int64_t *readers = case_zeros(arguments->offsets[arguments->count], sizeof(*readers));
        if (i == 1 && case_is_odd(arguments)) {
            say_now("stops");
            raise(SIGSTOP);
        }
        publish(arguments, step, 0);
        if (i == 1 && !case_is_odd(arguments)) {
            say_now("waits");
        }
        read_tiles(arguments, step, 0);
        say_now("has read");
        take_back(arguments, step, 0, readers);
        case_must(seqsync_step_commit(step, NULL, NULL));
        free(readers);
    }
}

/* Stops in mid-step, with keys of all layers exchanged, so that somebody can look at the daemons.
 */
void case_links(const struct case_arguments *arguments)
{
    int64_t *readers = case_zeros(arguments->offsets[arguments->count], sizeof(*readers));

    register_exchanges(arguments->exchanges, arguments->heads, arguments->head_dim);
    struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
    for (uint32_t e = 0; e < (uint32_t)arguments->exchanges; e++) {
        publish(arguments, step, e);
        read_tiles(arguments, step, e);
        take_back(arguments, step, e, readers);
    }
    case_must(seqsync_barrier(case_session));
    say_now("stops");
    raise(SIGSTOP);
    case_must(seqsync_step_commit(step, NULL, NULL));
    free(readers);
}

/* One rank has heads and dimensions the other way round: the same number of elements. */
void case_transposed(const struct case_arguments *arguments)
{
    if (case_is_odd(arguments)) {
        register_exchanges(1, arguments->head_dim, arguments->heads);
    } else {
        register_exchanges(1, arguments->heads, arguments->head_dim);
    }
}

/* One rank's halo is a token narrower. */
void case_halo(const struct case_arguments *arguments)
{
    const struct seqsync_exchange_shape shape = {.space = SEQSYNC_SPACE_TOKENS_2,
                                                 .heads_kv = 1,
                                                 .head_dim = 8,
                                                 .window_left = case_is_odd(arguments) ? 2 : 3};

    case_must(seqsync_session_register(case_session, &shape, 1, NULL, 0));
}

/* One rank's batch is causal where the others' has a window. */
void case_window(const struct case_arguments *arguments)
{
    struct case_arguments own = *arguments;

    own.mask = case_is_odd(arguments) ? SEQSYNC_MASK_CAUSAL : SEQSYNC_MASK_WINDOW;
    register_exchanges(1, arguments->heads, arguments->head_dim);
    case_must(seqsync_step_commit(case_begin(&own, 0, own.count), NULL, NULL));
}

/*
 * Structures whose size is below that of 0.10 or above ours are rejected, and the session
 * and the step go on.
 */
void case_versions(const struct case_arguments *arguments)
{
    struct seqsync_sequence sequence = {.tokens = arguments->lengths[0], .mask = SEQSYNC_MASK_FULL};
    struct seqsync_step *step;
    struct seqsync_attention *attention;

    case_must(seqsync_session_register(case_session, NULL, 0, NULL, 0));
    for (int i = 0; i < 2; i++) {
        const struct seqsync_batch batch = {.size = i == 0 ? sizeof(size_t) : sizeof(batch) + 8,
                                            .sequences = &sequence,
                                            .sequence_count = 1,
                                            .context_role = SEQSYNC_SHARDED};
        const struct seqsync_attestation attestation = {.size = i == 0 ? sizeof(size_t)
                                                                       : sizeof(attestation) + 8,
                                                        .tokens = arguments->lengths[0]};
        const struct seqsync_attention_shape shape = {.size = i == 0 ? sizeof(size_t)
                                                                     : sizeof(shape) + 8,
                                                      .heads = 1,
                                                      .heads_kv = 1,
                                                      .head_dim = 1};
        must_be_invalid(seqsync_step_begin(case_session, &batch, &step),
                        "a batch of another version");
        must_be_invalid(seqsync_attention_new(&shape, &attention), "a shape of another version");
        step = case_begin(arguments, 0, 1);
        must_be_invalid(seqsync_step_commit(step, &attestation, NULL),
                        "an attestation of another version");
        case_must(seqsync_step_commit(step, NULL, NULL));
    }
}
