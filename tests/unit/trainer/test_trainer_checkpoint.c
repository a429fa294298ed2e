/* What was saved comes back to the last bit, or is refused: whole, of this model, with no more
 * steps than there is room for. */
#include "client/trainer/output/checkpoint.h"
#include "test_trainer_fixture.h"

#include <errno.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cmocka.h>

#define STEPS 7

static const struct model_shape shape = {.width = 8, .layers = 1, .heads = 2, .input = INPUT_BYTES};

static const char *awaited; /* a file */
static int kept_names;      /* how often its folder was written to the disk while it was there */

/* In place of the C library's. */
int fsync(int fd)
{
    struct stat what;

    kept_names += awaited != NULL && fstat(fd, &what) == 0 && S_ISDIR(what.st_mode) &&
                  access(awaited, F_OK) == 0;
    return (int)syscall(SYS_fsync, fd);
}

struct state {
    struct checkpoint checkpoint;
    struct optimizer optimizer;
    struct losses losses;
    struct seqsync_samples samples;
};

struct fixture {
    char folder[64];
    char path[128];
    struct state from;
    struct state to;
};

static void state_init(struct state *state)
{
    static const struct optimizer_options options = {.rate = 1};

    state->losses.values = calloc(STEPS, sizeof(double));
    state->checkpoint = (struct checkpoint){.model = model_new(&shape),
                                            .optimizer = &state->optimizer,
                                            .losses = &state->losses,
                                            .samples = &state->samples};
    assert_int_equal(optimizer_init(&state->optimizer, state->checkpoint.model, &options), 0);
}

static void state_deinit(struct state *state)
{
    optimizer_deinit(&state->optimizer);
    model_array_free(state->checkpoint.residual);
    model_free(state->checkpoint.model);
    json_decref(state->checkpoint.metadata);
    free(state->losses.values);
}

static void state_fill(struct state *state)
{
    const size_t count = state->checkpoint.model->elements_total;
    uint64_t random = 5;

    state->checkpoint.residual = model_array_new(state->checkpoint.model);
    for (size_t i = 0; i < count; i++) {
        state->checkpoint.model->values[0][i] = (float)test_uniform(&random);
        state->optimizer.m[0][i] = (float)test_uniform(&random);
        state->optimizer.v[0][i] = (float)test_uniform(&random);
        state->checkpoint.residual[0][i] = (float)test_uniform(&random);
    }
    for (size_t i = 0; i < STEPS; i++) {
        state->losses.values[i] = test_uniform(&random);
    }
    state->losses.count = STEPS;
    state->checkpoint.metadata = json_pack("{ss}", "--seed", "5");
    state->samples = (struct seqsync_samples){3 * STEPS, UINT64_MAX - 5};
    state->optimizer.steps_done = STEPS - 2;
}

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));

    snprintf(f->folder, sizeof(f->folder), "/tmp/test_trainer_XXXXXX");
    if (!mkdtemp(f->folder)) {
        return -1;
    }
    snprintf(f->path, sizeof(f->path), "%s/checkpoint", f->folder);
    state_init(&f->from);
    state_init(&f->to);
    state_fill(&f->from);
    *state = f;
    return checkpoint_write(&f->from.checkpoint, f->path);
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    int r;

    unlink(f->path);
    r = rmdir(f->folder); /* fails if anything else was left behind */
    state_deinit(&f->from);
    state_deinit(&f->to);
    free(f);
    return r;
}

static void expect_equal_arrays(const struct fixture *f, float *const *a, float *const *b)
{
    assert_memory_equal(a[0], b[0], f->from.checkpoint.model->elements_total * sizeof(float));
}

static void what_was_saved_comes_back(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, f->path), 0);
    assert_string_equal(json_string_value(json_object_get(f->to.checkpoint.metadata, "--seed")),
                        "5");
    assert_int_equal(f->to.losses.count, STEPS);
    assert_int_equal(f->to.optimizer.steps_done, STEPS - 2);
    assert_memory_equal(&f->to.samples, &f->from.samples, sizeof(f->to.samples));
    assert_memory_equal(f->to.losses.values, f->from.losses.values, STEPS * sizeof(double));
    expect_equal_arrays(f, f->to.checkpoint.model->values, f->from.checkpoint.model->values);
    expect_equal_arrays(f, f->to.optimizer.m, f->from.optimizer.m);
    expect_equal_arrays(f, f->to.optimizer.v, f->from.optimizer.v);
    expect_equal_arrays(f, f->to.checkpoint.residual, f->from.checkpoint.residual);
}

static void who_owes_nothing_saves_no_residual(void **state)
{
    struct fixture *f = *state;

    f->from.checkpoint.residual = model_array_free(f->from.checkpoint.residual);
    assert_int_equal(checkpoint_write(&f->from.checkpoint, f->path), 0);
    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, f->path), 0);
    assert_null(f->to.checkpoint.residual);
    expect_equal_arrays(f, f->to.optimizer.v, f->from.optimizer.v);
}

static void a_new_name_outlives_a_power_cut(void **state)
{
    struct fixture *f = *state;

    unlink(f->path);
    awaited = f->path;
    kept_names = 0;
    assert_int_equal(checkpoint_write(&f->from.checkpoint, f->path), 0);
    awaited = NULL;
    assert_int_equal(kept_names, 1);
}

/* Flips a bit of byte @at, and again flips it back. */
static void flip(const char *path, long at)
{
    FILE *file = fopen(path, "r+b");
    int byte;

    assert_non_null(file);
    assert_int_equal(fseek(file, at, SEEK_SET), 0);
    byte = fgetc(file);
    assert_int_equal(fseek(file, at, SEEK_SET), 0);
    assert_int_equal(fputc(byte ^ 4, file), byte ^ 4);
    assert_int_equal(fclose(file), 0);
}

static void what_is_damaged_is_refused(void **state)
{
    struct fixture *f = *state;
    struct stat at;

    assert_int_equal(stat(f->path, &at), 0);
    for (long byte = 0; byte < at.st_size; byte += byte < 600 ? 1 : at.st_size / 50) {
        flip(f->path, byte);
        assert_true(checkpoint_read(&f->to.checkpoint, STEPS, f->path) < 0);
        flip(f->path, byte);
    }
    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, f->path), 0);
    assert_int_equal(truncate(f->path, at.st_size + 1), 0);
    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, f->path), -EBADMSG);
    for (off_t size = at.st_size - 1; size > 0; size /= 2) {
        assert_int_equal(truncate(f->path, size), 0);
        assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, f->path), -EBADMSG);
        assert_string_equal(f->to.checkpoint.error, "is damaged: it is truncated");
    }
}

static void expect_refused(struct fixture *f, const void *bytes, size_t size, int r,
                           const char *error)
{
    FILE *file = fopen(f->path, "wb");

    assert_non_null(file);
    assert_int_equal(fwrite(bytes, 1, size, file), size);
    assert_int_equal(fclose(file), 0);
    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, f->path), r);
    assert_string_equal(f->to.checkpoint.error, error);
}

static void other_formats_are_named(void **state)
{
    static const char newer[] =
        "\x30\0\0\0\0\0\0\0{\"__metadata__\":{\"seqsync_trainer_format\":\"12\"}}";
    static const char older[128] = "seqsync-trainer state 1";
    static const char foreign[] = "\2\0\0\0\0\0\0\0{}";
    struct fixture *f = *state;

    expect_refused(f, newer, sizeof(newer) - 1, -ENOTSUP,
                   "has a newer checkpoint format, 12; this trainer reads 2 and 3");
    expect_refused(f, older, sizeof(older), -ENOTSUP,
                   "has an unsupported checkpoint format, 1; this trainer reads 2 and 3");
    expect_refused(f, foreign, sizeof(foreign) - 1, -EBADMSG,
                   "is not a checkpoint of seqsync-trainer");
    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, "/dev/zero"), -EBADMSG);
}

static void what_does_not_fit_is_refused(void **state)
{
    struct fixture *f = *state;
    struct model_shape other = shape;
    struct model *const own = f->to.checkpoint.model;

    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS - 1, f->path), -ERANGE);
    other.heads = 1;
    f->to.checkpoint.model = model_new(&other);
    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, f->path), -EINVAL);
    assert_string_equal(f->to.checkpoint.error, "holds a model of another shape: --heads 2, not 1");
    model_free(f->to.checkpoint.model);
    f->to.checkpoint.model = own;
    unlink(f->path);
    assert_int_equal(checkpoint_read(&f->to.checkpoint, STEPS, f->path), -ENOENT);
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(what_was_saved_comes_back),       TEST(who_owes_nothing_saves_no_residual),
        TEST(a_new_name_outlives_a_power_cut), TEST(what_is_damaged_is_refused),
        TEST(what_does_not_fit_is_refused),    TEST(other_formats_are_named),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
