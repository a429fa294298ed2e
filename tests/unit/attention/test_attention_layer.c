/*
 * A whole layer of a step, against a daemon that the test plays: the same bits as the calls on
 * tiles, the others' share added once, and refusals that change nothing. That several ranks get
 * the right numbers is shown by the integration tests, against a naive reference.
 */
#include "tests/unit/attention/test_attention_fixture.h"
#include "tests/unit/lib/test_lib_fixture.h"

#include <math.h>
#include <seqsync/exchange.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#define TOKENS 70
#define HEADS 4
#define HEADS_KV 2
#define DIM 5
#define KV (HEADS_KV * DIM)
#define SHORT_MS 2000 /* enough for what is answered, short enough to wait for */

static const struct seqsync_exchange_shape exchanges[2] = {
    {.heads_kv = HEADS_KV, .head_dim = DIM},
    {.heads_kv = HEADS_KV, .head_dim = DIM, .forward_only = 1},
};
static const struct seqsync_attention_shape shape = {
    .size = sizeof(shape), .heads = HEADS, .heads_kv = HEADS_KV, .head_dim = DIM};

struct layer_fixture {
    struct fake fake;
    struct problem problem;
    struct answer answer; /* by the calls on tiles */
    struct answer got;    /* without delta */
    struct seqsync_session *session;
    struct seqsync_attention *attention;
    struct seqsync_step *step;
};

/* What the far ranks are said to have found for the key's number @i. */
static float returned(int64_t i, int plane)
{
    return (float)(i % 7 - 3 + plane);
}

/* Sums the returns of a job whose other ranks exist only here. */
static void script_returns(struct fake_worker *worker)
{
    struct fake *fake = worker->fake;

    fake_welcome(worker);
    if (!fake_register(worker) || !fake_begin(worker, 1)) {
        return;
    }
    while (fake_receive(worker)) {
        if (worker->message->body_case != SEQSYNC__WORKER__WORKER_MESSAGE__BODY_READY ||
            worker->message->ready->kind != SEQSYNC__WORKER__READY_KIND__READY_RETURN) {
            continue;
        }
        float *sum_k = (float *)(void *)(fake->inbox.data + fake->inbox_layout.sum_k[0][0]);
        float *sum_v = (float *)(void *)(fake->inbox.data + fake->inbox_layout.sum_v[0][0]);
        for (int64_t i = 0; i < fake->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[0].rows * KV; i++) {
            sum_k[i] = returned(i, 0);
            sum_v[i] = returned(i, 1);
        }
        fake_raise(fake->inbox.data + fake->inbox_layout.return_ready, 1);
    }
}

static float *rows_of_dirt(int64_t rows, int64_t stride)
{
    float *values = malloc((size_t)(rows * stride) * sizeof(*values));

    assert_non_null(values);
    for (int64_t i = 0; i < rows * stride; i++) {
        values[i] = SENTINEL;
    }
    return values;
}

static void publish(struct layer_fixture *f)
{
    for (uint32_t e = 0; e < 2; e++) {
        float *k, *v;
        assert_int_equal(seqsync_kv_buffer(f->step, e, &k, &v), 0);
        memcpy(k, f->problem.k, TOKENS * KV * sizeof(*k));
        memcpy(v, f->problem.v, TOKENS * KV * sizeof(*v));
        assert_int_equal(seqsync_kv_publish(f->step, e), 0);
    }
}

/* Rank 0 of @ranks in a step of one sequence, of which it holds the first TOKENS. */
static void begin(struct layer_fixture *f, uint32_t ranks, enum seqsync_mask mask,
                  uint32_t timeout_ms)
{
    struct seqsync_session_options options;
    struct seqsync_sequence sequence;
    struct seqsync_batch batch;
    const int64_t tokens = TOKENS * (int64_t)ranks;

    f->problem = (struct problem){.heads = HEADS,
                                  .heads_kv = HEADS_KV,
                                  .head_dim = DIM,
                                  .queries = TOKENS,
                                  .keys = TOKENS,
                                  .mask = mask,
                                  .q_gap = 3};
    problem_init(&f->problem, /* seed= */ 11, 1.0f);
    answer_init(&f->answer, &f->problem, 1, 1);
    f->got = (struct answer){.o = rows_of_dirt(TOKENS, problem_q_stride(&f->problem)),
                             .lse = rows_of_dirt(TOKENS, HEADS),
                             .dq = rows_of_dirt(TOKENS, problem_q_stride(&f->problem)),
                             .dk = rows_of_dirt(TOKENS, KV),
                             .dv = rows_of_dirt(TOKENS, KV)};
    fake_start(&f->fake, ranks, 1, script_returns);
    fake_options(&f->fake, 0, &options);
    options.timeout_ms = timeout_ms;
    assert_int_equal(seqsync_session_open(&options, &f->session), 0);
    assert_int_equal(seqsync_session_register(f->session, exchanges, 2, NULL, 0), 0);
    assert_int_equal(seqsync_attention_new(&shape, &f->attention), 0);
    batch_of(&batch, &sequence, 1, &tokens, mask, SEQSYNC_PLACE_CONTIGUOUS);
    assert_int_equal(seqsync_step_begin(f->session, &batch, &f->step), 0);
    assert_int_equal(seqsync_step_rows(f->step, SEQSYNC_SPACE_TOKENS), TOKENS);
}

static void end(struct layer_fixture *f)
{
    seqsync_attention_free(f->attention);
    seqsync_session_close(f->session);
    fake_stop(&f->fake);
    f->got.delta = NULL;
    answer_deinit(&f->got);
    answer_deinit(&f->answer);
    problem_deinit(&f->problem);
}

static int forward(struct layer_fixture *f, uint32_t exchange)
{
    return seqsync_attention_forward(f->attention, f->step, exchange, f->problem.q,
                                     problem_q_stride(&f->problem), f->got.o, f->got.lse);
}

static int backward(struct layer_fixture *f, uint32_t exchange)
{
    return seqsync_attention_backward(f->attention, f->step, exchange, f->problem.q, f->got.o,
                                      f->problem.d_o, problem_q_stride(&f->problem), f->got.lse,
                                      f->got.dq, f->got.dk, f->got.dv);
}

/* The elements of rows are equal, and what lies between rows is as it was. */
static void assert_rows_equal(const float *got, const float *wanted, int64_t stride, int64_t width)
{
    for (int64_t i = 0; i < TOKENS * stride; i++) {
        const float want = i % stride < width ? wanted[i] : SENTINEL;
        if (memcmp(&got[i], &want, sizeof(want)) != 0) {
            fail_msg("row %d element %d is %g, not %g", (int)(i / stride), (int)(i % stride),
                     (double)got[i], (double)want);
        }
    }
}

static void a_layer_has_the_bits_of_its_tiles_and_the_share_of_others(void **state)
{
    (void)state;
    struct layer_fixture f;
    const int64_t width = HEADS * DIM;

    begin(&f, 1, SEQSYNC_MASK_CAUSAL, FAKE_TIMEOUT_MS);
    publish(&f);
    assert_int_equal(forward(&f, 0), 0);
    assert_rows_equal(f.got.o, f.answer.o, problem_q_stride(&f.problem), width);
    assert_rows_equal(f.got.lse, f.answer.lse, HEADS, HEADS);
    assert_int_equal(backward(&f, 0), 0);
    for (int64_t i = 0; i < TOKENS * KV; i++) {
        f.answer.dk[i] += returned(i, 0);
        f.answer.dv[i] += returned(i, 1);
    }
    assert_rows_equal(f.got.dq, f.answer.dq, problem_q_stride(&f.problem), width);
    assert_rows_equal(f.got.dk, f.answer.dk, KV, KV);
    assert_rows_equal(f.got.dv, f.answer.dv, KV, KV);
    /* Returned once a step. */
    assert_int_equal(backward(&f, 0), SEQSYNC_ERR_DUPLICATE);
    end(&f);
}

static void a_registered_shape_is_told(void **state)
{
    (void)state;
    struct layer_fixture f;
    struct seqsync_exchange_shape got;

    begin(&f, 1, SEQSYNC_MASK_CAUSAL, FAKE_TIMEOUT_MS);
    publish(&f);
    for (uint32_t e = 0; e < 2; e++) {
        assert_int_equal(seqsync_step_exchange(f.step, e, &got), 0);
        assert_int_equal(got.heads_kv, HEADS_KV);
        assert_int_equal(got.head_dim, DIM);
        assert_int_equal(got.forward_only, e);
    }
    assert_int_equal(seqsync_step_exchange(f.step, 2, &got), SEQSYNC_ERR_INVALID);
    end(&f);
}

static void what_does_not_fit_the_exchange_is_refused(void **state)
{
    (void)state;
    struct layer_fixture f;
    struct seqsync_attention_shape wrong = shape;
    struct seqsync_attention *right;

    begin(&f, 1, SEQSYNC_MASK_CAUSAL, FAKE_TIMEOUT_MS);
    publish(&f);
    right = f.attention;
    assert_int_equal(forward(&f, 2), SEQSYNC_ERR_INVALID);
    f.attention = NULL;
    assert_int_equal(forward(&f, 0), SEQSYNC_ERR_INVALID);
    wrong.heads_kv = 1; /* as many numbers a row, and others */
    wrong.head_dim = KV;
    assert_int_equal(seqsync_attention_new(&wrong, &f.attention), 0);
    assert_int_equal(forward(&f, 0), SEQSYNC_ERR_LAYOUT);
    assert_int_equal(backward(&f, 0), SEQSYNC_ERR_LAYOUT);
    seqsync_attention_free(f.attention);
    f.attention = right;
    assert_int_equal(seqsync_attention_forward(right, f.step, 0, f.problem.q, HEADS * DIM - 1,
                                               f.got.o, f.got.lse),
                     SEQSYNC_ERR_LAYOUT);
    assert_int_equal(
        seqsync_attention_forward(right, f.step, 0, NULL, HEADS * DIM, f.got.o, f.got.lse),
        SEQSYNC_ERR_INVALID);
    assert_int_equal(
        seqsync_attention_forward(right, NULL, 0, f.problem.q, HEADS * DIM, f.got.o, f.got.lse),
        SEQSYNC_ERR_INVALID);
    assert_rows_equal(f.got.o, f.got.o, problem_q_stride(&f.problem), 0); /* untouched */
    assert_int_equal(forward(&f, 1), 0);
    assert_int_equal(backward(&f, 1), SEQSYNC_ERR_INVALID); /* registered without returns */
    end(&f);
}

static void assert_refused(struct layer_fixture *f, struct seqsync_attention_call call, int status,
                           const char *text)
{
    assert_int_equal(seqsync_attention_backward_call(f->attention, f->step, 0, &call), status);
    if (strstr(seqsync_attention_error(), text) == NULL) {
        fail_msg("\"%s\" lacks \"%s\"", seqsync_attention_error(), text);
    }
}

static void refusals_name_the_argument_and_its_range(void **state)
{
    (void)state;
    struct layer_fixture f;

    begin(&f, 1, SEQSYNC_MASK_CAUSAL, FAKE_TIMEOUT_MS);
    const struct seqsync_attention_call right = {.size = sizeof(right),
                                                 .q = f.problem.q,
                                                 .o = f.got.o,
                                                 .lse = f.got.lse,
                                                 .d_o = f.problem.d_o,
                                                 .dq = f.got.dq,
                                                 .dk = f.got.dk,
                                                 .dv = f.got.dv};
    struct seqsync_attention_call call = right;
    assert_refused(&f, call, SEQSYNC_ERR_INVALID, "layer 0 is not published");
    publish(&f);
    call.size = 8;
    assert_refused(&f, call, SEQSYNC_ERR_INVALID, "seqsync_attention_call.size is 8");
    call = right;
    call.dv = NULL;
    assert_refused(&f, call, SEQSYNC_ERR_INVALID, "dv is NULL, but this rank has 70 rows");
    call = right;
    call.o_stride = 19;
    assert_refused(&f, call, SEQSYNC_ERR_LAYOUT, "o_stride is 19, but must be 20 to 2147483647");
    call = right;
    call.dropout = NAN;
    assert_refused(&f, call, SEQSYNC_ERR_INVALID, "dropout is nan, but must be 0 to 1");
    call = right;
    call.accumulate = 2;
    assert_refused(&f, call, SEQSYNC_ERR_INVALID, "accumulate is 2, but must be 0 or 1");
    call = right;
    call.d_sinks = f.got.lse;
    assert_refused(&f, call, SEQSYNC_ERR_INVALID, "d_sinks is given, but sinks is NULL");
    assert_int_equal(
        seqsync_attention_forward(f.attention, f.step, 0, f.problem.q, 0, f.got.o, f.got.lse),
        SEQSYNC_ERR_LAYOUT);
    struct seqsync_attention_shape others[] = {shape, shape};
    others[0].dtype = SEQSYNC_BF16;
    others[1].value_dim = DIM + 1;
    for (int i = 0; i < 2; i++) {
        seqsync_attention_free(f.attention);
        assert_int_equal(seqsync_attention_new(&others[i], &f.attention), 0);
        assert_refused(&f, right, SEQSYNC_ERR_LAYOUT, "but layer 0 has 2, 5, 5 and f32");
    }
    assert_rows_equal(f.got.dq, f.got.dq, problem_q_stride(&f.problem), 0); /* untouched */
    end(&f);
}

/* Rank 1 is far away and says nothing. */
static void who_is_waited_for_in_vain_is_named(void **state)
{
    (void)state;
    struct layer_fixture f;

    begin(&f, 2, SEQSYNC_MASK_FULL, SHORT_MS);
    assert_int_equal(forward(&f, 0), SEQSYNC_ERR_INVALID); /* own keys were not published */
    publish(&f);
    assert_int_equal(forward(&f, 0), SEQSYNC_ERR_TIMEOUT);
    assert_non_null(strstr(seqsync_session_error(f.session), "keys of rank 1"));
    assert_string_equal(seqsync_attention_error(), seqsync_session_error(f.session));
    end(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_layer_has_the_bits_of_its_tiles_and_the_share_of_others),
        cmocka_unit_test(a_registered_shape_is_told),
        cmocka_unit_test(what_does_not_fit_the_exchange_is_refused),
        cmocka_unit_test(refusals_name_the_argument_and_its_range),
        cmocka_unit_test(who_is_waited_for_in_vain_is_named),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
