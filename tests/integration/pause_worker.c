/*
 * Rank 0 is busy for a while, as with a checkpoint or a validation, and the others wait.
 *
 * usage: pause_worker start|barrier|step|end|loop MILLISECONDS TIMEOUT_MS
 *
 * With loop, the ranks repeat the pause and the barrier until they are killed.
 * TIMEOUT_MS is the session option, or 0. Prints "rank R done, step timeout MS".
 */
#include "tests/integration/worker.h"

#include <poll.h>
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <string.h>

static void pause_at(const char *here, char **argv)
{
    if (rank == 0 && strcmp(argv[1], here) == 0) {
        (void)poll(NULL, 0, (int)strtol(argv[2], NULL, 10));
    }
}

static void run_step(void)
{
    const struct seqsync_sequence text = {.tokens = 100, .mask = SEQSYNC_MASK_CAUSAL};
    const struct seqsync_batch batch = {sizeof(batch), &text, 1, .placement = SEQSYNC_PLACE_AUTO};
    struct seqsync_step *step = NULL;

    check(seqsync_step_begin(session, &batch, &step));
    check(seqsync_step_commit(step, NULL, NULL));
}

int main(int argc, char **argv)
{
    struct seqsync_session_defaults defaults;

    if (argc != 4) {
        return 2;
    }
    const struct seqsync_session_options options = {
        .size = sizeof(options), .timeout_ms = (uint32_t)strtoul(argv[3], NULL, 10)};
    seqsync_session_defaults_read(&defaults);
    rank = defaults.rank;
    pause_at("start", argv);
    check(seqsync_session_open(&options, &session));
    check(seqsync_session_register(session, NULL, 0, NULL, 0));
    run_step();
    pause_at("barrier", argv);
    check(seqsync_barrier(session));
    while (strcmp(argv[1], "loop") == 0) {
        pause_at("loop", argv);
        check(seqsync_barrier(session));
    }
    pause_at("step", argv);
    run_step();
    pause_at("end", argv);
    printf("rank %d done, step timeout %u\n", rank, seqsync_session_step_timeout_ms(session));
    seqsync_session_close(session);
    return 0;
}
