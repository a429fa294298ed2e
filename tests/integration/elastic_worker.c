/*
 * An elastic worker whose state is a hash chain over its steps.
 *
 * usage: elastic_worker MIN_RANKS STEPS [STATE_BYTES]
 *
 * Prints "seat S generation G rank R of W step N" after each synchronization, "step N" after every
 * tenth step, and at the end "done CHAIN". An error is printed as "failed CODE: TEXT".
 */
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <seqsync/plan.h>
#include <seqsync/replica.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define TOKENS 1000

static uint64_t chain;
static int64_t applied = -1;
static struct seqsync_region regions[2] = {{&chain, sizeof(chain)}};

/* The sum is TOKENS whatever the world size. */
static int run_step(struct seqsync_session *session)
{
    const struct seqsync_sequence text = {.tokens = TOKENS, .mask = SEQSYNC_MASK_CAUSAL};
    const struct seqsync_batch batch = {sizeof(batch), &text, 1, .seed = (uint64_t)applied};
    struct seqsync_step *step = NULL;
    int r = seqsync_step_begin(session, &batch, &step);
    int64_t rows = r == 0 ? seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS) : 0;

    r = r != 0 ? r : seqsync_all_reduce(session, &rows, 1, SEQSYNC_I64, SEQSYNC_SUM);
    r = r != 0 ? r : seqsync_step_commit(step, NULL, NULL);
    if (r == 0) {
        uint8_t *byte = (uint8_t *)regions[1].data + (size_t)applied * 7919 % regions[1].bytes;
        chain = chain * 6364136223846793005U + (uint64_t)(rows + applied) + (*byte)++;
        if (++applied % 10 == 0) {
            printf("step %lld\n", (long long)applied);
        }
    }
    return r;
}

static int run_generation(struct seqsync_session *session, int64_t steps)
{
    int r = seqsync_session_register(session, NULL, 0, NULL, 0);

    r = r != 0 ? r : seqsync_replica_sync(session, &applied, regions, 2);
    if (r != 0) {
        return r;
    }
    if (applied < 0) {
        applied = 0;
        chain = 1;
        memset(regions[1].data, 1, regions[1].bytes);
    }
    printf("seat %d generation %llu rank %d of %d step %lld\n", seqsync_session_seat(session),
           (unsigned long long)seqsync_session_generation(session), seqsync_session_rank(session),
           seqsync_session_world_size(session), (long long)applied);
    while (r == 0 && applied < steps) {
        r = run_step(session);
    }
    return r != 0 ? r : seqsync_barrier(session);
}

int main(int argc, char **argv)
{
    struct seqsync_session_options options = {.size = sizeof(options)};
    struct seqsync_session *session = NULL;

    if (argc < 3) {
        return 2;
    }
    (void)setvbuf(stdout, NULL, _IOLBF, 0);
    options.min_ranks = (uint32_t)strtoul(argv[1], NULL, 10);
    regions[1].bytes = argc > 3 ? strtoul(argv[3], NULL, 10) : 1001;
    regions[1].data = calloc(1, regions[1].bytes);
    int r = seqsync_session_open(&options, &session);
    while (r == 0) {
        r = run_generation(session, strtoll(argv[2], NULL, 10));
        if (!seqsync_is_recoverable(r)) {
            break;
        }
        r = seqsync_session_reopen(&session);
    }
    if (r == 0) {
        printf("done %llx\n", (unsigned long long)chain);
    } else {
        printf("failed %s: %s\n", seqsync_status_name(r), seqsync_session_error(session));
    }
    seqsync_session_close(session);
    free(regions[1].data);
    return r == 0 ? 0 : 3;
}
