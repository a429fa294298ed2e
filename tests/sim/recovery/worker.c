/*
 * The program of tests/integration/elastic_worker.c as a state machine, with its launcher. It joins
 * as client/lib/elastic.c does and synchronizes as client/lib/replica.c does, except that the state
 * travels in all-reduces of all ranks.
 */
#include "tests/sim/recovery/world.h"

#include <seqsync/status.h>
#include <stdlib.h>
#include <string.h>

#define TOKENS 1000
#define RETRY_NS (20 * MS)
#define DUPLICATE_NS (10000 * MS)
#define SESSION_TIMEOUT_NS (60000 * MS)
#define BARREN_MAX 10

/* ---- state ---- */

static void apply(uint64_t state[STATE_WORDS], int64_t step, int64_t rows)
{
    for (uint32_t i = 0; i < STATE_WORDS; i++) {
        state[i] = mix(state[i] ^ mix((uint64_t)(step * STATE_WORDS + i)) ^ (uint64_t)rows);
    }
}

static void check_state(struct world *world, const struct worker *worker)
{
    uint64_t undisturbed[STATE_WORDS] = {0};

    for (int64_t step = 0; step < worker->applied; step++) {
        apply(undisturbed, step, TOKENS);
    }
    if (memcmp(undisturbed, worker->state, sizeof(undisturbed)) != 0) {
        violate(world, WRONG_STATE, "seat %u has a wrong state after %lld steps", worker->seat,
                (long long)worker->applied);
    }
}

/* ---- calls ---- */

static struct item *call(struct world *world, struct worker *worker, enum worker_phase phase,
                         struct event event)
{
    struct item *item = queue_add(world, &world->nodes[worker->node].local, ITEM_EVENT);

    worker->phase = phase;
    item->event = event;
    return item;
}

/* Returns the rank's @count values to fill in, which are zero. */
static int64_t *all_reduce(struct world *world, struct worker *worker, enum worker_phase phase,
                           uint32_t count)
{
    struct item *item = call(world, worker, phase,
                             (struct event){.kind = EVENT_WORKER_REDUCE,
                                            .reduce = {.worker = worker->handle,
                                                       .sequence = ++worker->collectives,
                                                       .dtype = SEQSYNC_I64,
                                                       .op = SEQSYNC_SUM,
                                                       .bytes = count * sizeof(int64_t)}});

    item->event.reduce.values = item->values;
    return memset(item->values, 0, count * sizeof(int64_t));
}

static void disconnect(struct world *world, struct worker *worker)
{
    if (worker->handle != 0 && world->nodes[worker->node].engine != NULL) {
        (void)call(world, worker, worker->phase,
                   (struct event){.kind = EVENT_WORKER_LOST,
                                  .worker = {worker->handle, SEQSYNC_ERR_WORKER_LOST, "hung up"}});
    }
    worker->handle = 0;
    worker->due_ns = NEVER;
    queue_clear(&worker->replies);
}

void worker_kill(struct world *world, struct worker *worker, uint32_t restart_ms)
{
    if (worker->phase != WORKER_ENDED) {
        disconnect(world, worker);
        *worker = (struct worker){.seat = worker->seat,
                                  .node = worker->node,
                                  .due_ns = world->now_ns + restart_ms * MS,
                                  .applied = -1};
    }
}

/* ---- failures ---- */

static bool may_retry(const struct world *world, const struct worker *worker, int32_t code)
{
    const bool in_time = world->now_ns - worker->opened_ns < SESSION_TIMEOUT_NS;

    switch (code) {
    case SEQSYNC_ERR_DUPLICATE:
        return world->now_ns - worker->distinct_ns < DUPLICATE_NS;
    case SEQSYNC_ERR_TIMEOUT:
        return worker->survives > 0 && in_time;
    default:
        return (seqsync_is_recoverable(code) || code == SEQSYNC_ERR_UNREACHABLE) && in_time;
    }
}

static void fail(struct world *world, struct worker *worker, int32_t code, const char *text)
{
    const bool joining = worker->phase <= WORKER_JOINING;
    const bool barren = !joining && worker->barren >= BARREN_MAX;

    disconnect(world, worker);
    worker->distinct_ns = code == SEQSYNC_ERR_DUPLICATE ? worker->distinct_ns : world->now_ns;
    if (joining ? may_retry(world, worker, code) : seqsync_is_recoverable(code) && !barren) {
        worker->opened_ns = joining ? worker->opened_ns : world->now_ns;
        worker->phase = WORKER_CONNECTING;
        worker->due_ns = world->now_ns + (joining ? RETRY_NS : 0);
        return;
    }
    note(world, "seat %u gives up: %s", worker->seat, text);
    if (world->finished || world->cancelled) {
        world->outcome.stranded |= !world->cancelled;
        worker->phase = WORKER_ENDED;
        return;
    }
    /* While faults last, a first join may time out, and generations may end without a commit. */
    if (!barren && !(code == SEQSYNC_ERR_TIMEOUT && worker->survives == 0)) {
        violate(world, NOT_FINISHED, "seat %u gave up: %s", worker->seat, text);
    }
    worker_kill(world, worker, 100);
}

/* ---- the program ---- */

static void join(struct world *world, struct worker *worker)
{
    if (world->nodes[worker->node].engine == NULL) {
        fail(world, worker, SEQSYNC_ERR_UNREACHABLE, "there is no daemon");
        return;
    }
    worker->handle = (uint32_t)++world->last_number;
    worker->step = 0;
    worker->collectives = 0;
    (void)call(world, worker, WORKER_JOINING,
               (struct event){.kind = EVENT_WORKER_HELLO,
                              .hello = {.worker = worker->handle,
                                        .job = JOB_NAME,
                                        .rank = worker->seat,
                                        .world_size = world->scenario->seats,
                                        .min_ranks = world->scenario->min_ranks,
                                        .generation = worker->survives}});
}

static void train(struct world *world, struct worker *worker)
{
    check_state(world, worker);
    if (worker->applied == world->scenario->steps) {
        (void)all_reduce(world, worker, WORKER_FINISHING, 0);
        return;
    }
    (void)call(
        world, worker, WORKER_BEGINNING,
        (struct event){.kind = EVENT_WORKER_BEGIN,
                       .begin = {worker->handle, ++worker->step, (uint64_t)worker->applied}});
}

static void send_word(struct world *world, struct worker *worker)
{
    mark(world, WINDOW_TRANSFER);
    *all_reduce(world, worker, WORKER_TRANSFERRING, 1) =
        worker->rank == worker->root ? (int64_t)worker->state[worker->words] : 0;
}

static void compare(struct world *world, struct worker *worker, const int64_t *steps)
{
    bool differ = false;

    worker->root = 0;
    for (uint32_t rank = 0; rank < worker->generation->world_size; rank++) {
        worker->root = steps[rank] > steps[worker->root] ? rank : worker->root;
        differ |= steps[rank] != steps[0];
    }
    worker->root_applied = steps[worker->root];
    for (uint32_t seat = 0; seat < world->scenario->seats; seat++) {
        world->outcome.rolled_back |=
            !world->finished && world->workers[seat].applied > worker->root_applied + 1 &&
            world->workers[seat].applied > 1 && worker->generation->committed == 0 &&
            world->workers[seat].survives < worker->survives;
    }
    worker->words = 0;
    if (differ) {
        send_word(world, worker);
        return;
    }
    if (worker->applied < 0) {
        worker->applied = 0;
        memset(worker->state, 0, sizeof(worker->state));
    }
    train(world, worker);
}

static void receive_word(struct world *world, struct worker *worker, uint64_t word)
{
    uint64_t *to = worker->applied >= 0 ? worker->spare : worker->state;

    mark(world, WINDOW_TRANSFER);
    to[worker->words++] = word;
    if (worker->words < STATE_WORDS) {
        worker->due_ns = world->now_ns + draw(&world->random, 60) * MS;
        return;
    }
    memmove(worker->state, to, sizeof(worker->state));
    worker->applied = worker->root_applied;
    train(world, worker);
}

static void mark_commit(struct world *world, const struct worker *worker)
{
    if (worker->applied == 1) {
        mark(world, WINDOW_COMMIT);
    } else if (worker->applied == world->scenario->steps - 1) {
        mark(world, WINDOW_FINAL);
    }
}

static void go_on(struct world *world, struct worker *worker, const struct item *item)
{
    switch (worker->phase) {
    case WORKER_JOINING:
        worker->generation = generation_find(world, item->action.reply.job);
        worker->survives = worker->generation->number;
        worker->rank = item->action.reply.rank;
        worker->barren++;
        (void)call(world, worker, WORKER_REGISTERING,
                   (struct event){.kind = EVENT_WORKER_REGISTER, .reg.worker = worker->handle});
        break;
    case WORKER_REGISTERING:
        if (worker->survives > 1) {
            mark(world, WINDOW_RENDEZVOUS);
        }
        all_reduce(world, worker, WORKER_COMPARING, SEATS_MAX)[worker->rank] = worker->applied;
        break;
    case WORKER_COMPARING:
        compare(world, worker, item->values);
        break;
    case WORKER_TRANSFERRING:
        receive_word(world, worker, (uint64_t)item->values[0]);
        break;
    case WORKER_BEGINNING:
        worker->phase = WORKER_COMPUTING;
        worker->due_ns = world->now_ns + (250 + draw(&world->random, 100)) * MS;
        break;
    case WORKER_REDUCING:
        mark_commit(world, worker);
        worker->rows = item->values[0];
        (void)call(world, worker, WORKER_COMMITTING,
                   (struct event){.kind = EVENT_WORKER_COMMIT,
                                  .commit = {.worker = worker->handle, .step = worker->step}});
        break;
    case WORKER_COMMITTING:
        mark_commit(world, worker);
        apply(worker->state, worker->applied++, worker->rows);
        worker->barren = 0;
        train(world, worker);
        break;
    default:
        note(world, "seat %u has finished", worker->seat);
        world->finished = true;
        (void)call(world, worker, WORKER_ENDED,
                   (struct event){.kind = EVENT_WORKER_LEAVE, .worker.worker = worker->handle});
        disconnect(world, worker);
    }
}

void worker_wake(struct world *world, struct worker *worker)
{
    worker->due_ns = NEVER;
    if (worker->phase == WORKER_DEAD) {
        worker->opened_ns = worker->distinct_ns = world->now_ns;
        join(world, worker);
    } else if (worker->phase == WORKER_CONNECTING) {
        join(world, worker);
    } else if (worker->phase == WORKER_TRANSFERRING) {
        send_word(world, worker);
    } else {
        const uint32_t size = worker->generation->world_size;
        *all_reduce(world, worker, WORKER_REDUCING, 1) =
            TOKENS / size + (worker->rank < TOKENS % size);
    }
}

void worker_reply(struct world *world, const struct action *action)
{
    if (action->reply.kind == REPLY_COMMITTED) {
        generation_committed(world, action->reply.job, action->reply.step);
    }
    for (uint32_t seat = 0; seat < world->scenario->seats; seat++) {
        struct worker *worker = &world->workers[seat];
        if (worker->handle != action->reply.worker) {
            continue;
        }
        struct item *item = queue_add(world, &worker->replies, ITEM_REPLY);
        item->action = *action;
        if (action->reply.kind == REPLY_FAILURE) {
            item->end = *action->reply.end;
        } else if (action->reply.bytes > 0) {
            memcpy(item->values, action->reply.values, action->reply.bytes);
        }
    }
}

void worker_receive(struct world *world, struct worker *worker)
{
    struct item *item = queue_take(&worker->replies);

    if (item->action.reply.kind == REPLY_FAILURE) {
        fail(world, worker, item->end.code, item->end.text);
    } else {
        go_on(world, worker, item);
    }
    free(item);
}
