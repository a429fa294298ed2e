/*
 * A worker that uses only the API of release 0.10.0; run.sh compiles it against that release's
 * headers. It runs causal attention and a gradient all-reduce and checks the results in double
 * precision. Each struct ends at an inaccessible page, so a library that overruns one crashes.
 */
#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/verify.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { TOKENS = 256, DIM = 8, Q = 0, K, V, D_O };

#define TOLERANCE 1e-5
#define GUARDED(tag, ...) ((struct tag *)guarded(&(struct tag){__VA_ARGS__}, sizeof(struct tag)))
#define SIZED(tag, ...) GUARDED(tag, .size = sizeof(struct tag), __VA_ARGS__)
#define CHECK(condition) check(condition, #condition)

static struct seqsync_session *session;
static struct seqsync_attention *attention;

static void check(int holds, const char *condition)
{
    if (!holds) {
        fprintf(stderr, "failed: %s; %s\n", condition,
                session != NULL ? seqsync_session_error(session) : "no session");
        exit(1);
    }
}

static void *guarded(const void *value, size_t bytes)
{
    const size_t page = (size_t)sysconf(_SC_PAGESIZE);
    char *pages = mmap(NULL, 2 * page, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

    CHECK(pages != MAP_FAILED && mprotect(pages + page, page, PROT_NONE) == 0);
    return memcpy(pages + page - bytes, value, bytes);
}

static double input(int tensor, int64_t token, int i)
{
    return (float)sin(1.7 * (double)(token * DIM + i) * (tensor + 1) + tensor);
}

static double dot(int tensor, int64_t token, int other_tensor, int64_t other_token)
{
    double sum = 0;

    for (int i = 0; i < DIM; i++) {
        sum += input(tensor, token, i) * input(other_tensor, other_token, i);
    }
    return sum;
}

/* Compares one token's output and query gradient with their definitions. */
static void check_row(int64_t token, const float *o, const float *dq)
{
    double total = 0, delta = 0, values[DIM] = {0}, keys[DIM] = {0}, weighted_keys[DIM] = {0};

    for (int64_t key = 0; key <= token; key++) {
        const double weight = exp(dot(Q, token, K, key) / sqrt(DIM));
        const double d_weight = dot(D_O, token, V, key);
        total += weight;
        delta += weight * d_weight;
        for (int i = 0; i < DIM; i++) {
            values[i] += weight * input(V, key, i);
            keys[i] += weight * input(K, key, i);
            weighted_keys[i] += weight * d_weight * input(K, key, i);
        }
    }
    for (int i = 0; i < DIM; i++) {
        const double expected_dq = (weighted_keys[i] - delta / total * keys[i]) / total / sqrt(DIM);
        CHECK(fabs(o[i] - values[i] / total) < TOLERANCE);
        CHECK(fabs(dq[i] - expected_dq) < TOLERANCE);
    }
}

/* Forward and backward pass. The gradient bucket is dV, summed over the tokens. */
static int pass(struct seqsync_step *step, void *context, double *ret_loss)
{
    static float q[TOKENS * DIM], o[TOKENS * DIM], d_o[TOKENS * DIM], lse[TOKENS];
    static float dq[TOKENS * DIM], dk[TOKENS * DIM], dv[TOKENS * DIM];
    static int64_t tokens[TOKENS];
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    float *k, *v, *sum = seqsync_gradient_buffer(session, 0);

    (void)context;
    seqsync_step_indices(step, tokens, NULL, NULL, NULL);
    CHECK(seqsync_kv_buffer(step, 0, &k, &v) == 0);
    for (int at = 0; at < rows * DIM; at++) {
        q[at] = (float)input(Q, tokens[at / DIM], at % DIM);
        k[at] = (float)input(K, tokens[at / DIM], at % DIM);
        v[at] = (float)input(V, tokens[at / DIM], at % DIM);
        d_o[at] = (float)input(D_O, tokens[at / DIM], at % DIM);
    }
    CHECK(seqsync_kv_publish(step, 0) == 0);
    CHECK(seqsync_attention_forward(attention, step, 0, q, DIM, o, lse) == 0);
    CHECK(seqsync_attention_backward(attention, step, 0, q, o, d_o, DIM, lse, dq, dk, dv) == 0);
    memset(sum, 0, DIM * sizeof(*sum));
    *ret_loss = 0;
    for (int64_t row = 0; row < rows; row++) {
        check_row(tokens[row], &o[row * DIM], &dq[row * DIM]);
        for (int i = 0; i < DIM; i++) {
            sum[i] += dv[row * DIM + i];
            *ret_loss += (double)o[row * DIM + i] * o[row * DIM + i] / TOKENS;
        }
    }
    CHECK(seqsync_gradient_contribute(step, 0, rows) == 0);
    return seqsync_all_reduce(session, ret_loss, 1, SEQSYNC_F64, SEQSYNC_SUM);
}

/* Each row of attention weights sums to 1, so dV and dO have the same mean over the tokens. */
static void check_gradient(struct seqsync_step *step)
{
    const float *mean;
    int64_t count;

    CHECK(seqsync_gradient_wait(step, 0, &mean, &count) == 0 && count == TOKENS);
    for (int i = 0; i < DIM; i++) {
        double sum = 0;
        for (int token = 0; token < TOKENS; token++) {
            sum += input(D_O, token, i);
        }
        CHECK(fabs((double)mean[i] * TOKENS - sum) < 10 * TOLERANCE);
    }
}

static void run_step(const struct seqsync_batch *batch)
{
    struct seqsync_attestation *attestation = SIZED(seqsync_attestation, .area = -1);
    struct seqsync_session_counters *counters = GUARDED(seqsync_session_counters, 0);
    struct seqsync_step *step;

    CHECK(seqsync_step_announce(session, batch) == 0);
    CHECK(seqsync_step_begin(session, batch, &step) == 0);
    CHECK(seqsync_step_seed(step) == batch->seed);
    CHECK(pass(step, NULL, &attestation->loss) == 0);
    check_gradient(step);
    attestation->tokens = TOKENS / seqsync_session_world_size(session);
    CHECK(seqsync_step_commit(step, attestation, NULL) == 0);
    seqsync_session_counters(session, counters);
    CHECK(counters->kv_remote_bytes > 0 && counters->gradient_bytes == DIM * sizeof(float));
}

int main(void)
{
    struct seqsync_session_options *options = GUARDED(seqsync_session_options, 0);
    struct seqsync_verdict *verdict = GUARDED(seqsync_verdict, .gradient = 1);
    struct seqsync_batch *batch =
        SIZED(seqsync_batch,
              .sequences = GUARDED(seqsync_sequence, .tokens = TOKENS, .mask = SEQSYNC_MASK_CAUSAL),
              .sequence_count = 1, .placement = SEQSYNC_PLACE_ZIGZAG, .seed = 7);
    const struct seqsync_attention_shape *shape =
        SIZED(seqsync_attention_shape, .heads = 1, .heads_kv = 1, .head_dim = DIM);
    const struct seqsync_exchange_shape *layer =
        GUARDED(seqsync_exchange_shape, .heads_kv = 1, .head_dim = DIM);
    const struct seqsync_bucket_shape *bucket =
        GUARDED(seqsync_bucket_shape, .elements = DIM, .role = SEQSYNC_PARTIAL);

    seqsync_attention_init();
    CHECK(seqsync_attention_new(shape, &attention) == 0);
    seqsync_session_options_init(options);
    CHECK(seqsync_session_open(options, &session) == 0);
    CHECK(seqsync_session_node_count(session) == 2);
    CHECK(seqsync_session_register(session, layer, 1, bucket, 1) == 0);
    run_step(batch);
    CHECK(seqsync_verify(session, batch, pass, NULL, verdict) == 0);
    CHECK(verdict->loss < TOLERANCE && verdict->gradient < 100 * TOLERANCE);

    /* The message tells run.sh which sizes the loaded library accepts. */
    batch->size = 4096;
    CHECK(seqsync_step_announce(session, batch) == SEQSYNC_ERR_INVALID);
    printf("passed; %s\n", seqsync_session_error(session));
    seqsync_attention_free(attention);
    seqsync_session_close(session);
    return 0;
}
