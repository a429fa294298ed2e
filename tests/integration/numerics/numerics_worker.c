/*
 * A worker that checks numbers: it makes steps of known batches through the daemons, and compares
 * what it holds with a naive reference in double precision, with what one rank computed, and with
 * other runs.
 *
 * usage: numerics_worker FIRST_SEED COUNT TOKENS_MAX [none|one]
 *                                                random batches; "one": the loss counts one token
 *        numerics_worker lengths LAST WINDOW     every length up to LAST, causal; WINDOW > 0: that
 *                                                sees as many tokens before it, and no more
 *        numerics_worker reference FOLDER MODEL PART PARTS
 *                                                writes the references of the table; no session
 *        numerics_worker one FOLDER MODEL        the table on one rank; writes what comes out
 *        numerics_worker table FOLDER MODEL TURN [again]
 *                                                the rows of the table that are TURN's; "again":
 * with the bits of the last run
 *
 * The rest comes from a job's environment. Exits 0 if everything holds. After "table" rank 0 waits
 * for a byte from the fifo FOLDER/hold, with the job as the last step left it.
 *
 * Bounds (invariant 2): outputs and dQ, dK, dV and parameter gradients differ from the reference by
 * at most 1e-5 of the largest entry, the loss by 1e-6 relatively; results are equal bit for bit on
 * all ranks and on a repeated step.
 */
#include "tests/integration/numerics/numerics_check.h"

#include <errno.h>
#include <fcntl.h>
#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/parameter.h>
#include <seqsync/session.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define PATH_BYTES 256

/* ---- the job ---- */

static void open_session(const char *model_name)
{
    struct seqsync_exchange_shape exchanges[NUMERICS_EXCHANGES_MAX];
    struct seqsync_bucket_shape buckets[NUMERICS_PLAIN + 1];
    const int r = seqsync_session_open(NULL, &session);

    must(session, r, "session");
    model = model_find(model_name);
    if (model == NULL) {
        fprintf(stderr, "there is no model %s\n", model_name);
        exit(64);
    }
    seqsync_attention_init();
    for (uint32_t e = 0; e < model->exchange_count; e++) {
        exchanges[e] = (struct seqsync_exchange_shape){.space = model->exchanges[e].space,
                                                       .heads_kv = model->exchanges[e].heads_kv,
                                                       .head_dim = model->exchanges[e].head_dim};
    }
    must(session,
         seqsync_session_register(session, exchanges, model->exchange_count, buckets,
                                  model_buckets(model, buckets)),
         "register");
}

static int close_session(void)
{
    must(session, seqsync_barrier(session), "barrier");
    printf("numerics: %d failures, the largest difference is %.3g of its bound\n", failures, worst);
    session = seqsync_session_close(session);
    return failures == 0 ? 0 : 1;
}

static void check_parameters(void)
{
    struct seqsync_bucket_shape shapes[NUMERICS_PLAIN + 1];
    const uint32_t count = model_buckets(model, shapes);
    const int32_t rank = seqsync_session_rank(session),
                  root = seqsync_session_world_size(session) - 1;
    float *values[NUMERICS_PLAIN + 1];

    for (uint32_t round = 0; round < 3; round++) {
        for (uint32_t b = 0; b < count; b++) {
            values[b] = zeros(shapes[b].elements, sizeof(float));
            for (uint64_t i = 0; i < shapes[b].elements; i++) {
                values[b][i] = rank == root ? uniform(round, STREAM_PARAMETER + b, i) : NAN;
            }
        }
        if (rank == root) {
            must(session, seqsync_parameter_publish(session, (const float *const *)values),
                 "parameter_publish");
        } else {
            must(session, seqsync_parameter_pull(session, root, values), "parameter_pull");
        }
        for (uint32_t b = 0; b < count; b++) {
            for (uint64_t i = 0; i < shapes[b].elements; i++) {
                if (values[b][i] != uniform(round, STREAM_PARAMETER + b, i)) {
                    fprintf(stderr, "rank %d: parameter %u[%llu] differs\n", rank, b,
                            (unsigned long long)i);
                    failures++;
                    break;
                }
            }
            free(values[b]);
        }
    }
}

/* @counted: what the loss counts instead of what was drawn, or -1. */
static int run_random(uint64_t first, uint64_t count, int64_t tokens_max, int counted)
{
    open_session("small");
    check_parameters();
    for (uint64_t seed = first; seed < first + count; seed++) {
        struct batch batch;
        struct numbers reference;
        batch_draw(&batch, seed, tokens_max);
        batch.counted = counted >= 0 ? (enum numerics_counted)counted : batch.counted;
        numbers_new(&reference, model, &batch);
        numbers_reference(&reference, model, &batch);
        const uint64_t digest = run_step(&batch, &(struct expected){&reference, NULL, NULL});
        if (seed % 4 == 0) {
            repeat_step(&batch, digest);
        }
        numbers_free(&reference);
    }
    return close_session();
}

static int run_lengths(int64_t last, int64_t window)
{
    struct batch whole;
    struct numbers reference;

    open_session("tiny");
    batch_one(&whole, 30000, last, window);
    numbers_new(&reference, model, &whole);
    for (int64_t tokens = 1; tokens <= last; tokens++) {
        struct batch batch;
        batch_one(&batch, 30000, tokens, window);
        batch.batch.placement = (uint32_t)tokens % 3;
        numbers_add_query(&reference, model, &whole, tokens - 1);
        numbers_finish(&reference, model, &whole, tokens);
        (void)run_step(&batch, &(struct expected){&reference, NULL, NULL});
    }
    numbers_free(&reference);
    return close_session();
}

/* ---- the table ---- */

static const char *path_of(char out[PATH_BYTES], const char *folder, uint32_t row, const char *kind)
{
    snprintf(out, PATH_BYTES, "%s/%s-%u.%s", folder, model->name, row, kind);
    return out;
}

static void must_file(bool good, const char *path)
{
    if (!good) {
        fprintf(stderr, "%s: %s\n", path, errno != 0 ? strerror(errno) : "not of this batch");
        exit(1);
    }
}

static int write_references(const char *folder, const char *name, uint32_t part, uint32_t parts)
{
    model = model_find(name);
    for (uint32_t row = part; row < table_rows(model); row += parts) {
        char path[PATH_BYTES];
        struct batch batch;
        struct numbers numbers;
        batch_row(&batch, model, row);
        numbers_new(&numbers, model, &batch);
        numbers_reference(&numbers, model, &batch);
        must_file(numbers_save(&numbers, path_of(path, folder, row, "reference")), path);
        numbers_free(&numbers);
    }
    return 0;
}

static void load(struct numbers *ret, const struct batch *batch, const char *folder, uint32_t row,
                 const char *kind)
{
    char path[PATH_BYTES];

    numbers_new(ret, model, batch);
    errno = 0;
    must_file(numbers_load(ret, path_of(path, folder, row, kind)), path);
}

static int run_one(const char *folder, const char *name)
{
    open_session(name);
    for (uint32_t row = 0; row < table_rows(model); row++) {
        char path[PATH_BYTES];
        struct batch batch;
        struct numbers reference, one;
        batch_row(&batch, model, row);
        load(&reference, &batch, folder, row, "reference");
        numbers_new(&one, model, &batch);
        (void)run_step(&batch, &(struct expected){&reference, NULL, &one});
        must_file(numbers_save(&one, path_of(path, folder, row, "one")), path);
        numbers_free(&reference);
        numbers_free(&one);
    }
    return close_session();
}

/* Short rows are everybody's. Of the long ones each turn has one layout of each length. */
static bool row_is_of_turn(uint32_t row, uint32_t turn)
{
    return strcmp(model->name, "long") != 0 ||
           row % NUMERICS_LAYOUTS == (row / NUMERICS_LAYOUTS + turn) % NUMERICS_LAYOUTS;
}

/* Bits of all rows: those of the last run, or for the next. */
static void check_digests(const char *folder, uint32_t turn, bool again, const uint64_t *digests,
                          uint32_t count)
{
    char path[PATH_BYTES];
    uint64_t last = 0;

    snprintf(path, sizeof(path), "%s/%s-%u-%d.digests", folder, model->name, turn,
             seqsync_session_rank(session));
    FILE *file = fopen(path, again ? "r" : "wx");
    must_file(file != NULL, path);
    if (!again) {
        must_file(fwrite(digests, sizeof(*digests), count, file) == count, path);
    }
    for (uint32_t i = 0; i < count && again; i++) {
        if (fread(&last, sizeof(last), 1, file) != 1 || last != digests[i]) {
            fprintf(stderr, "rank %d: row %u of turn %u has other bits in another run\n",
                    seqsync_session_rank(session), i, turn);
            failures++;
        }
    }
    must_file(fclose(file) == 0, path);
}

/* Waits until the test has looked at the job. */
static void hold(const char *folder)
{
    char path[PATH_BYTES], byte;

    if (seqsync_session_rank(session) != 0) {
        return;
    }
    snprintf(path, sizeof(path), "%s/hold", folder);
    printf("numerics: holds\n");
    fflush(stdout);
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    must_file(fd >= 0 && read(fd, &byte, 1) == 1, path);
    close(fd);
}

static int run_table(const char *folder, const char *name, uint32_t turn, bool again)
{
    uint64_t digests[64] = {0};

    open_session(name);
    for (uint32_t row = 0; row < table_rows(model); row++) {
        struct batch batch;
        struct numbers reference, one;
        if (!row_is_of_turn(row, turn)) {
            continue;
        }
        batch_row(&batch, model, row);
        /* What the last one moves between nodes is looked at: whole documents may be even enough to
         * move nothing, so they are cut. */
        batch.batch.placement =
            row + 1 == table_rows(model) ? SEQSYNC_PLACE_ZIGZAG : (turn + row) % 3;
        batch.batch.context_role = (turn + row / 2) % 2 ? SEQSYNC_SHARDED : SEQSYNC_REPLICATED;
        load(&reference, &batch, folder, row, "reference");
        load(&one, &batch, folder, row, "one");
        digests[row] = run_step(&batch, &(struct expected){&reference, &one, NULL});
        repeat_step(&batch, digests[row]);
        numbers_free(&reference);
        numbers_free(&one);
    }
    check_digests(folder, turn, again, digests, table_rows(model));
    must(session, seqsync_barrier(session), "barrier");
    hold(folder);
    return close_session();
}

static uint64_t number(const char *text)
{
    return strtoull(text, NULL, 10);
}

int main(int argc, char **argv)
{
    const char *mode = argc > 1 ? argv[1] : "";

    if (argc == 4 && strcmp(mode, "lengths") == 0) {
        return run_lengths((int64_t)number(argv[2]), (int64_t)number(argv[3]));
    }
    if (argc == 6 && strcmp(mode, "reference") == 0) {
        return write_references(argv[2], argv[3], (uint32_t)number(argv[4]),
                                (uint32_t)number(argv[5]));
    }
    if (argc == 4 && strcmp(mode, "one") == 0) {
        return run_one(argv[2], argv[3]);
    }
    if ((argc == 5 || argc == 6) && strcmp(mode, "table") == 0) {
        return run_table(argv[2], argv[3], (uint32_t)number(argv[4]), argc == 6);
    }
    if (argc != 4 && argc != 5) {
        fprintf(stderr, "usage: numerics_worker FIRST_SEED COUNT TOKENS_MAX [none|one]\n");
        return 64;
    }
    const int counted = argc == 4 ? -1 : strcmp(argv[4], "one") == 0 ? COUNTED_FIRST : COUNTED_NONE;
    return run_random(number(argv[1]), number(argv[2]), (int64_t)number(argv[3]), counted);
}
