/* One training step of causal attention over one long sequence, on any number of workers. */
#include <seqsync/attention.h>
#include <seqsync/gradient.h>

#include "example.h" /* must() and floats(); data, loss and weights of our own */

enum { TOKENS = 2000, HEADS = 4, DIM = 16, WIDTH = HEADS * DIM };

int main(void)
{
    const struct seqsync_exchange_shape layer = {.heads_kv = HEADS, .head_dim = DIM};
    const struct seqsync_bucket_shape weights = {.elements = WIDTH, .role = SEQSYNC_PARTIAL};
    const struct seqsync_sequence video = {.tokens = TOKENS, .mask = SEQSYNC_MASK_CAUSAL};
    const struct seqsync_batch batch = {sizeof(batch), &video, 1, .context_role = SEQSYNC_SHARDED};
    const struct seqsync_attention_shape shape = {
        .size = sizeof(shape), .heads = HEADS, .heads_kv = HEADS, .head_dim = DIM};
    struct seqsync_attention *attention;
    struct seqsync_step *step;
    float *k, *v;
    const float *mean;

    seqsync_attention_init();                   /* one thread a worker */
    must(seqsync_session_open(NULL, &session)); /* rank and world size: from the environment */
    must(seqsync_session_register(session, &layer, 1, &weights, 1));
    must(seqsync_attention_new(&shape, &attention));
    must(seqsync_step_begin(session, &batch, &step)); /* who holds which tokens, who needs which */

    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS), n = rows * WIDTH;
    float *q = floats(6 * n + rows * HEADS), *o = q + n, *d_o = o + n, *dq = d_o + n, *dk = dq + n,
          *dv = dk + n, *lse = dv + n, *sum = seqsync_gradient_buffer(session, 0);
    must(seqsync_kv_buffer(step, 0, &k, &v)); /* shared memory: other workers read it in place */
    read_data(step, WIDTH, q, k, v);          /* of the tokens that the plan gives us */
    must(seqsync_kv_publish(step, 0));
    must(seqsync_attention_forward(attention, step, 0, q, WIDTH, o, lse)); /* o of our tokens */
    loss_gradient(n, o, q, d_o);
    must(seqsync_attention_backward(attention, step, 0, q, o, d_o, WIDTH, lse, dq, dk, dv));
    weight_gradient(rows, WIDTH, q, dq, dk, dv, sum);
    must(seqsync_gradient_contribute(step, 0, rows));  /* a sum, and of how many tokens it is */
    must(seqsync_gradient_wait(step, 0, &mean, NULL)); /* the mean over all ranks' tokens */
    must(seqsync_step_commit(step, NULL, NULL));       /* returns when all have it */
    report(rows, TOKENS, mean);
    seqsync_attention_free(attention);
    seqsync_session_close(session);
    free(q);
}
