/* The event loop, the faults, and the invariants that concern more than one worker. */
#include "tests/sim/recovery/world.h"

#include "daemon/core/engine/regroup.h"

#include <assert.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>

#define STEP_MAX_NS (400 * MS)
#define RECOVERY_NS (10000 * MS)  /* from the end of the last fault, besides a step timeout */
#define STRANDED_NS (100000 * MS) /* for a worker that missed the end of the job to give up */
#define DRAIN_NS (4000 * MS)      /* for the daemons to notice that all workers are gone */
#define TURNS_AT_ONCE_MAX 10000

/* ---- the copy of regroup.c without the fencing rule; see recovery.cmake ---- */

static bool unfenced;

enum regroup_verdict unfenced_decide(struct engine *engine, struct forming *forming);
enum regroup_verdict __real_regroup_decide(struct engine *engine, struct forming *forming);
enum regroup_verdict __wrap_regroup_decide(struct engine *engine, struct forming *forming);

enum regroup_verdict __wrap_regroup_decide(struct engine *engine, struct forming *forming)
{
    return (unfenced ? unfenced_decide : __real_regroup_decide)(engine, forming);
}

/* ---- tools ---- */

uint64_t mix(uint64_t x)
{
    x = (x ^ x >> 32) * UINT64_C(0x9E3779B97F4A7C15) + 1;
    x = (x ^ x >> 29) * UINT64_C(0x9E3779B97F4A7C15);
    return x ^ x >> 32;
}

uint32_t draw(uint64_t *random, uint32_t below)
{
    return (uint32_t)(mix(++*random) % below);
}

static uint64_t later(uint64_t a, uint64_t b)
{
    return a > b ? a : b;
}

void note(const struct world *world, const char *format, ...)
{
    va_list args;

    if (world->scenario->trace) {
        va_start(args, format);
        (void)fprintf(stderr, "[%9.3f] ", (double)world->now_ns * 1e-9);
        (void)vfprintf(stderr, format, args);
        (void)fputc('\n', stderr);
        va_end(args);
    }
}

void violate(struct world *world, enum violation violation, const char *format, ...)
{
    va_list args;

    if (world->outcome.violations == 0) {
        va_start(args, format);
        (void)vsnprintf(world->outcome.text, sizeof(world->outcome.text), format, args);
        va_end(args);
        note(world, "violation: %s", world->outcome.text);
    }
    world->outcome.violations |= violation;
}

/* Extends a window to the present event. */
void mark(struct world *world, enum window window)
{
    if (world->outcome.windows[window].first == 0) {
        world->outcome.windows[window].first = world->events;
    }
    world->outcome.windows[window].last = world->events;
}

struct item *queue_add(struct world *world, struct queue *queue, enum item_kind kind)
{
    struct item *item = malloc(sizeof(*item));

    if (item == NULL) {
        abort();
    }
    item->next = NULL;
    item->kind = kind;
    item->at_ns = world->now_ns + (50 + draw(&world->random, 2000)) * UINT64_C(1000);
    *(queue->head != NULL ? &queue->tail->next : &queue->head) = item;
    queue->tail = item;
    return item;
}

struct item *queue_take(struct queue *queue)
{
    struct item *item = queue->head;

    assert(item != NULL);
    queue->head = item->next;
    return item;
}

void queue_clear(struct queue *queue)
{
    while (queue->head != NULL) {
        free(queue_take(queue));
    }
}

/* ---- generations ---- */

struct generation *generation_find(struct world *world, uint64_t job)
{
    for (uint32_t i = world->outcome.generations; i-- > 0;) {
        if (world->generations[i].job == job) {
            return &world->generations[i];
        }
    }
    abort();
}

void generation_announced(struct node *node, const struct entry *entry)
{
    struct world *world = node->world;

    if (world->outcome.generations == GENERATIONS_MAX) {
        (void)fprintf(stderr, "seed %llu: the job is formed without end\n",
                      (unsigned long long)world->scenario->seed);
        abort();
    }
    world->generations[world->outcome.generations++] = (struct generation){
        .job = entry->job,
        .number = entry->generation,
        .order = world->scenario->has_store ? node->client.written : world->events,
        .world_size = entry->formed.world_size};
}

void generation_committed(struct world *world, uint64_t job, uint64_t step)
{
    struct generation *own = generation_find(world, job);
    bool superseded = false, overtaken = false;

    if (step <= own->committed) {
        return;
    }
    own->committed = step;
    for (uint32_t i = 0; i < world->outcome.generations; i++) {
        const struct generation *other = &world->generations[i];
        superseded |= other->order > own->order;
        overtaken |= other->order > own->order && other->committed > 0;
    }
    own->commits_superseded += superseded;
    own->commits_overtaken += overtaken;
    if (own->commits_superseded > 1) {
        violate(world, own->commits_overtaken > 1 ? NOT_FENCED | SPLIT : NOT_FENCED,
                "generation %llu goes on after it was superseded", (unsigned long long)own->number);
    }
    if (world->cancel_binds && world->now_ns > world->calm_ns + STEP_MAX_NS) {
        violate(world, NOT_CANCELLED, "generation %llu trains after the job was cancelled",
                (unsigned long long)own->number);
    }
}

/* ---- faults ---- */

static void hold(uint64_t *until_ns, const struct world *world, const struct fault *fault)
{
    *until_ns = later(*until_ns, world->now_ns + fault->for_ms * MS);
}

static void kill_node(struct world *world, const struct fault *fault)
{
    struct node *node = &world->nodes[fault->a];

    if (node->alive) {
        node_kill(node, /* noticed= */ fault->kind == KILL_DAEMON);
        node->restart_ns = world->now_ns + fault->for_ms * MS;
    }
    for (uint32_t seat = 0; fault->kind == CRASH_NODE && seat < world->scenario->seats; seat++) {
        if (world->workers[seat].node == fault->a) {
            worker_kill(world, &world->workers[seat], fault->for_ms);
        }
    }
}

static void cut(struct world *world, const struct fault *fault)
{
    for (uint32_t to = 0; to < world->scenario->nodes; to++) {
        struct node *node = &world->nodes[to];
        if (fault->kind == STORE_CUT && (fault->a >> to & 1) != 0) {
            hold(&node->client.cut_until_ns, world, fault);
        }
        for (uint32_t from = 0; fault->kind == PARTITION && from < world->scenario->nodes; from++) {
            if ((fault->a >> to & 1) != (fault->a >> from & 1)) {
                hold(&node->cut_until_ns[from], world, fault);
            }
        }
    }
}

static void inject(struct world *world, const struct fault *fault)
{
    static const char *const names[FAULT_KINDS_N] = {
        "kill worker", "move worker", "stop worker",  "kill daemon", "stop daemon",
        "crash node",  "cut",         "partition",    "reset",       "cancel",
        "cut store",   "flaky store", "expire lease", "late poll"};

    note(world, "fault: %s %u %u for %u ms", names[fault->kind], fault->a, fault->b, fault->for_ms);
    hold(&world->calm_ns, world, fault);
    switch (fault->kind) {
    case KILL_WORKER:
        worker_kill(world, &world->workers[fault->a], fault->for_ms);
        break;
    case MOVE_WORKER:
        worker_kill(world, &world->workers[fault->a], fault->for_ms);
        world->workers[fault->a].node = fault->b;
        break;
    case STOP_WORKER:
        hold(&world->workers[fault->a].stopped_until_ns, world, fault);
        break;
    case KILL_DAEMON:
    case CRASH_NODE:
        kill_node(world, fault);
        break;
    case STOP_DAEMON:
        hold(&world->nodes[fault->a].stopped_until_ns, world, fault);
        break;
    case CUT:
        hold(&world->nodes[fault->b].cut_until_ns[fault->a], world, fault);
        break;
    case PARTITION:
    case STORE_CUT:
        cut(world, fault);
        break;
    case RESET:
        node_connect(&world->nodes[fault->a], &world->nodes[fault->b]);
        break;
    case CANCEL:
        if (world->nodes[fault->a].engine != NULL) {
            world->cancelled = true;
            world->cancel_binds = fault == &world->scenario->event_fault;
            node_cancel(&world->nodes[fault->a]);
        }
        break;
    case STORE_FLAKY:
        hold(&world->store.flaky_until_ns, world, fault);
        break;
    case STORE_EXPIRE:
        world->store.term = 0;
        break;
    default:
        hold(&world->nodes[fault->a].client.late_until_ns, world, fault);
    }
}

/* ---- the loop ---- */

enum source { FAULT, LATE_REQUEST, START, TICK, LOCAL, PEER, CLIENT, WAKE, REPLY };

struct turn {
    uint64_t at_ns;
    enum source source;
    uint32_t index;
    uint32_t from;
};

static void consider(struct turn *first, struct turn turn, uint64_t not_before_ns)
{
    turn.at_ns = later(turn.at_ns, not_before_ns);
    if (turn.at_ns < first->at_ns) {
        *first = turn;
    }
}

static struct turn next_turn(const struct world *world, uint32_t faults_done)
{
    const struct scenario *scenario = world->scenario;
    struct turn first = {queue_due_ns(&world->store.late), LATE_REQUEST, 0, 0};

    if (faults_done < scenario->fault_count) {
        consider(&first, (struct turn){scenario->faults[faults_done].at_ms * MS, FAULT, 0, 0}, 0);
    }
    for (uint32_t i = 0; i < scenario->nodes; i++) {
        const struct node *node = &world->nodes[i];
        const uint64_t awake_ns = node->stopped_until_ns;
        consider(&first, (struct turn){node->restart_ns, START, i, 0}, 0);
        consider(&first, (struct turn){node->deadline_ns, TICK, i, 0}, awake_ns);
        consider(&first, (struct turn){queue_due_ns(&node->local), LOCAL, i, 0},
                 node->engine != NULL ? awake_ns : NEVER);
        consider(&first, (struct turn){store_due_ns(node), CLIENT, i, 0}, awake_ns);
        for (uint32_t from = 0; from < scenario->nodes; from++) {
            consider(&first, (struct turn){queue_due_ns(&node->from[from]), PEER, i, from},
                     later(awake_ns, node->cut_until_ns[from]));
        }
    }
    for (uint32_t i = 0; i < scenario->seats; i++) {
        const struct worker *worker = &world->workers[i];
        consider(&first, (struct turn){worker->due_ns, WAKE, i, 0}, worker->stopped_until_ns);
        consider(&first, (struct turn){queue_due_ns(&worker->replies), REPLY, i, 0},
                 worker->stopped_until_ns);
    }
    return first;
}

static void take_turn(struct world *world, struct turn turn, uint32_t *faults_done)
{
    struct item *item = NULL;

    switch (turn.source) {
    case FAULT:
        mark(world, WINDOW_RENDEZVOUS);
        inject(world, &world->scenario->faults[(*faults_done)++]);
        break;
    case LATE_REQUEST:
        store_land_late(world);
        break;
    case START:
        node_start(&world->nodes[turn.index]);
        break;
    case TICK:
        node_feed(&world->nodes[turn.index], (struct event){.kind = EVENT_TICK});
        break;
    case LOCAL:
        item = queue_take(&world->nodes[turn.index].local);
        if (item->event.kind == EVENT_WORKER_LEAVE) {
            mark(world, WINDOW_FINAL);
        }
        node_feed(&world->nodes[turn.index], item->event);
        free(item);
        break;
    case PEER:
        node_receive(&world->nodes[turn.index], turn.from);
        break;
    case CLIENT:
        store_serve(&world->nodes[turn.index]);
        break;
    case WAKE:
        worker_wake(world, &world->workers[turn.index]);
        break;
    case REPLY:
        worker_receive(world, &world->workers[turn.index]);
        break;
    }
}

static bool all_ended(const struct world *world)
{
    for (uint32_t seat = 0; seat < world->scenario->seats; seat++) {
        if (world->workers[seat].phase != WORKER_ENDED) {
            return false;
        }
    }
    return true;
}

static uint64_t limit_ns(const struct world *world)
{
    const struct scenario *scenario = world->scenario;

    return world->calm_ns + RECOVERY_NS + scenario->step_timeout_ms * MS +
           (uint64_t)scenario->steps * STEP_MAX_NS +
           (world->finished || world->cancelled ? STRANDED_NS : 0);
}

static void run(struct world *world)
{
    const struct scenario *scenario = world->scenario;
    uint32_t faults_done = 0, at_once = 0;
    uint64_t ended_ns = NEVER;

    /* A generation that is not fenced may go on to split the job. */
    while ((world->outcome.violations & ~(uint32_t)NOT_FENCED) == 0) {
        const struct turn turn = next_turn(world, faults_done);
        ended_ns = ended_ns == NEVER && all_ended(world) ? world->now_ns : ended_ns;
        if (ended_ns != NEVER && turn.at_ns > later(ended_ns, world->calm_ns) + DRAIN_NS) {
            return;
        }
        if (ended_ns == NEVER && faults_done == scenario->fault_count &&
            turn.at_ns > limit_ns(world)) {
            violate(world, NOT_FINISHED, "the job has not ended long after the last fault");
            return;
        }
        at_once = turn.at_ns > world->now_ns ? 0 : at_once + 1;
        if (at_once > TURNS_AT_ONCE_MAX) {
            violate(world, LEFT_OVER, "a deadline of n%u does not pass", turn.index);
        }
        world->now_ns = later(world->now_ns, turn.at_ns);
        world->events++;
        take_turn(world, turn, &faults_done);
        if (world->events == scenario->at_event) {
            inject(world, &scenario->event_fault);
        }
    }
}

static void check_idle(struct world *world, const struct node *node)
{
    struct job_view jobs[ENGINE_JOBS_MAX];
    const uint32_t count =
        node->engine != NULL ? engine_jobs(node->engine, jobs, ENGINE_JOBS_MAX) : 0;

    for (uint32_t i = 0; i < count; i++) {
        if (jobs[i].state == JOB_FORMING || jobs[i].state == JOB_RUNNING) {
            violate(world, LEFT_OVER, "n%u still has generation %llu %s", node->index,
                    (unsigned long long)jobs[i].generation,
                    jobs[i].state == JOB_FORMING ? "forming" : "running");
        }
    }
}

struct outcome world_run(const struct scenario *scenario)
{
    static struct world world;

    assert(scenario->nodes > 0 && scenario->per_node > 0);
    world = (struct world){.scenario = scenario, .random = mix(scenario->seed), .now_ns = MS};
    unfenced = scenario->mutation == NO_FENCING;
    for (uint32_t i = 0; i < scenario->nodes; i++) {
        /* Node 0 starts first, and so coordinates. */
        world.nodes[i] = (struct node){
            .world = &world, .index = i, .deadline_ns = NEVER, .restart_ns = MS + 10 * MS * i};
    }
    for (uint32_t seat = 0; seat < scenario->seats; seat++) {
        world.workers[seat] = (struct worker){.seat = seat,
                                              .node = seat / scenario->per_node % scenario->nodes,
                                              .due_ns = 100 * MS,
                                              .applied = -1};
    }
    run(&world);
    world.outcome.record_left = world.store.record.revision != 0;
    for (uint32_t i = 0; i < scenario->nodes && world.outcome.violations == 0; i++) {
        check_idle(&world, &world.nodes[i]);
    }
    for (uint32_t i = 0; i < scenario->nodes; i++) {
        node_kill(&world.nodes[i], /* noticed= */ false);
    }
    for (uint32_t seat = 0; seat < scenario->seats; seat++) {
        queue_clear(&world.workers[seat].replies);
    }
    queue_clear(&world.store.late);
    return world.outcome;
}
