/*
 * memory LAYERS FORWARD_ONLY DTYPE TOKENS HEADS HEAD_DIM: moves the K/V and dK/dV of transient
 * layers over one sequence with a full mask, without computing attention. Unless FORWARD_ONLY, each
 * layer is published again for its backward pass, as under activation checkpointing.
 *
 * After the commit it prints "holds SHARED_BYTES KV_REMOTE_BYTES" and waits for SIGUSR1.
 */
#include "tests/integration/api/api_worker.h"

#include <signal.h>
#include <stdio.h>

static void read_keys(struct seqsync_step *step, uint32_t layer)
{
    uint32_t count;
    const void *k;
    const void *v;

    (void)seqsync_step_sources(step, SEQSYNC_SPACE_TOKENS, &count);
    for (uint32_t source = 0; source < count; source++) {
        must(seqsync_layer_wait(step, layer, source, &k, &v));
    }
}

static void pass(struct seqsync_step *step, uint32_t layer, bool is_backward)
{
    void *k;
    void *v;
    float *dk;
    float *dv;
    const float *sum_k;
    const float *sum_v;

    must(seqsync_layer_buffer(step, layer, &k, &v));
    must(seqsync_kv_publish(step, layer));
    must(is_backward ? seqsync_return_buffer(step, layer, &dk, &dv) : 0);
    read_keys(step, layer);
    if (is_backward) {
        must(seqsync_return_publish(step, layer));
        must(seqsync_return_wait(step, layer, &sum_k, &sum_v));
    }
    must(seqsync_layer_release(step, layer));
}

void run_memory(const int64_t *args)
{
    const uint32_t count = (uint32_t)args[0];
    const struct seqsync_layer layer = {.size = sizeof(layer),
                                        .shape = {.heads_kv = (int32_t)args[4],
                                                  .head_dim = (int32_t)args[5],
                                                  .forward_only = (uint32_t)args[1],
                                                  .heads = (uint32_t)args[4],
                                                  .split = SEQSYNC_SPLIT_KEYS},
                                        .dtype = (uint32_t)args[2],
                                        .transient = 1};
    const struct seqsync_sequence video = {.tokens = args[3], .mask = SEQSYNC_MASK_FULL};
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = &video, .sequence_count = 1};
    struct seqsync_session_counters counters;
    struct seqsync_step *step;
    sigset_t signals;
    int signal;

    must(seqsync_session_add_layers(session, &layer, count, NULL));
    must(seqsync_step_begin(session, &batch, &step));
    for (uint32_t i = 0; i < count; i++) {
        pass(step, i, false);
    }
    for (uint32_t i = count; !layer.shape.forward_only && i-- > 0;) {
        pass(step, i, true);
    }
    seqsync_session_counters(session, &counters);
    must(seqsync_step_commit(step, NULL, NULL));
    sigemptyset(&signals);
    sigaddset(&signals, SIGUSR1);
    expect(pthread_sigmask(SIG_BLOCK, &signals, NULL) == 0);
    printf("holds %llu %llu\n", (unsigned long long)counters.shared_bytes,
           (unsigned long long)counters.kv_remote_bytes);
    expect(fflush(stdout) == 0 && sigwait(&signals, &signal) == 0);
}
