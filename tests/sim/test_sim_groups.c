/*
 * Collectives over groups on up to a thousand nodes: what io does for one on each node, in one
 * process. Lanes and the bulk plane are a list here from which anything may be next. Results are
 * exact, and the messages and bytes of a node stay within what core/types/teams.h promises.
 */
#include "daemon/job/collective/collect_wire.h"
#include "daemon/job/collective/collective.h"
#include "daemon/job/step/step.h"
#include "proto/collect.h"
#include "tests/support/thorough.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <malloc.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Of worker.proto, shorter. */
enum kind {
    ALL_REDUCE = SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE,
    REDUCE_SCATTER = SEQSYNC__WORKER__COLLECT_KIND__COLLECT_REDUCE_SCATTER,
    ALL_GATHER = SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_GATHER,
    ALL_TO_ALL = SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_TO_ALL,
    BROADCAST = SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BROADCAST,
    KINDS_N,
};

#define ROOT 1u /* of a broadcast */
#define JOB 7
#define SLOT 3
#define EXPECTED_BUCKETS 256u

enum what_next { NEXT_GO, NEXT_LANE, NEXT_ARRIVAL, NEXT_SENT };

struct next {
    enum what_next what;
    uint32_t node;
    struct lane_job *lane;
    struct bulk_header header;
    void *data;
    size_t bytes;
    void (*sent)(void *owner);
    void *owner;
};

struct expected {
    struct expected *next;
    struct bulk_key key;
    uint64_t step;
    void *data;
    size_t bytes;
    bool at_most;
};

struct node {
    struct job_host host; /* lanes and bulk point to this node */
    struct quota quota;
    struct job *job;
    struct expected *expected[EXPECTED_BUCKETS];
    struct buffer from;
    struct buffer to;
    uint64_t messages; /* sent, with credits */
    uint64_t received;
    uint64_t bytes;   /* sent */
    uint64_t checked; /* elements of the destination */
    bool done;
};

/* What is to be done with @count elements that each rank gives each other, or all, or the root has.
 */
struct load {
    enum kind kind;
    uint32_t nodes;
    uint32_t ranks; /* of the job, dealt to the nodes in turn */
    uint32_t direct_nodes;
    uint32_t count;
    uint64_t seed;
    bool sparse; /* an all-to-all of neighbours only */
    bool is_cut; /* the link between two nodes is dead, until nothing moves any more */
    uint32_t ends[2];
};

/* The lanes and the bulk plane have no other place to find it. */
static struct world {
    struct load load;
    struct node *nodes;
    struct next *next;
    size_t next_count;
    size_t next_room;
    struct next *held; /* by the dead link */
    size_t held_count;
    uint64_t random;
} world;

static uint64_t draw(uint64_t below)
{
    world.random = world.random * UINT64_C(6364136223846793005) + UINT64_C(1442695040888963407);
    return (world.random >> 33) % below;
}

static void add_next(const struct next *next)
{
    if (world.next_count == world.next_room) {
        world.next_room = world.next_room * 2 + 1024;
        world.next = realloc(world.next, world.next_room * sizeof(*next));
        assert_non_null(world.next);
    }
    world.next[world.next_count++] = *next;
}

/* ---- instead of lanes and the bulk plane ---- */

void __wrap_lanes_run_sum(struct lanes *lanes, struct lane_job *job);
void __wrap_lanes_submit_sum(struct lanes *lanes, struct lane_job *job);
int __wrap_job_send_bytes(struct job *job, const struct bulk_header *header, uint32_t node,
                          void *data, size_t bytes, void (*sent)(void *owner), void *owner);
int __wrap_bulk_expect(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                       uint64_t step, const struct bulk_piece *pieces, uint32_t piece_count);
int __wrap_bulk_expect_at_most(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                               uint64_t step, const struct bulk_piece *piece);
int __wrap_bulk_expect_message(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                               uint64_t step, const struct bulk_piece *piece);
void __wrap_bulk_forget(struct bulk *bulk, const struct bulk_key *key);

void __wrap_lanes_run_sum(struct lanes *lanes, struct lane_job *job)
{
    (void)lanes;
    add_next(&(struct next){.what = NEXT_LANE, .lane = job});
}

void __wrap_lanes_submit_sum(struct lanes *lanes, struct lane_job *job)
{
    __wrap_lanes_run_sum(lanes, job);
}

int __wrap_job_send_bytes(struct job *job, const struct bulk_header *header, uint32_t node,
                          void *data, size_t bytes, void (*sent)(void *owner), void *owner)
{
    struct next next = {.what = NEXT_ARRIVAL,
                        .node = node,
                        .header = *header,
                        .data = data,
                        .bytes = bytes,
                        .sent = sent,
                        .owner = owner};
    struct node *from = &world.nodes[job->host->node];

    next.header.node = (uint16_t)job->host->node;
    from->messages++;
    from->bytes += bytes;
    add_next(&next);
    return 0;
}

/* Of a key's place; the end of its list if there is none. */
static struct expected **find_expected(struct node *node, const struct bulk_key *key)
{
    struct expected **at =
        &node->expected[(key->node * 7u + key->part + key->piece * 64u) % EXPECTED_BUCKETS];

    while (*at != NULL && ((*at)->key.node != key->node || (*at)->key.part != key->part ||
                           (*at)->key.piece != key->piece || (*at)->key.id != key->id)) {
        at = &(*at)->next;
    }
    return at;
}

static int expect(struct bulk *bulk, const struct bulk_key *key, uint64_t step,
                  const struct bulk_piece *piece, bool at_most)
{
    struct expected **at = find_expected((struct node *)(void *)bulk, key);

    if (*at == NULL) {
        *at = calloc(1, sizeof(**at));
        assert_non_null(*at);
    }
    struct expected *next = (*at)->next;
    **at = (struct expected){.next = next,
                             .key = *key,
                             .step = step,
                             .data = piece != NULL ? piece->data : NULL,
                             .bytes = piece != NULL ? piece->bytes : 0,
                             .at_most = at_most};
    return 0;
}

int __wrap_bulk_expect(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                       uint64_t step, const struct bulk_piece *pieces, uint32_t piece_count)
{
    (void)generation;
    return expect(bulk, key, step, piece_count > 0 ? pieces : NULL, false);
}

int __wrap_bulk_expect_at_most(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                               uint64_t step, const struct bulk_piece *piece)
{
    (void)generation;
    return expect(bulk, key, step, piece, true);
}

int __wrap_bulk_expect_message(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                               uint64_t step, const struct bulk_piece *piece)
{
    return __wrap_bulk_expect(bulk, key, generation, step, piece, 1);
}

void __wrap_bulk_forget(struct bulk *bulk, const struct bulk_key *key)
{
    struct expected **at = find_expected((struct node *)(void *)bulk, key), *gone = *at;

    if (gone != NULL) {
        *at = gone->next;
        free(gone);
    }
}

static void arrive(const struct next *next)
{
    struct node *node = &world.nodes[next->node];
    const struct bulk_key key = {.job = JOB,
                                 .id = next->header.id,
                                 .part = next->header.part,
                                 .piece = next->header.piece,
                                 .kind = BULK_COLLECT,
                                 .node = next->header.node};
    const struct expected *expected = *find_expected(node, &key);

    assert_non_null(expected); /* before anybody sends */
    assert_int_equal(expected->step, next->header.step);
    assert_true(expected->at_most ? next->bytes <= expected->bytes
                                  : next->bytes == expected->bytes);
    if (next->bytes > 0) {
        memcpy(expected->data, next->data, next->bytes);
    }
    node->received++;
    add_next(&(struct next){.what = NEXT_SENT, .sent = next->sent, .owner = next->owner});
    const struct bulk_arrival arrival = {
        .key = key, .step = next->header.step, .bytes = next->bytes, .node = next->header.node};
    assert_int_equal(job_collect_arrived(node->job, &arrival), 0);
}

static void on_collected(void *ctx, struct job *job, const struct collect_outcome *outcome)
{
    struct node *node = ctx;

    (void)job;
    assert_int_equal(outcome->from, -1);
    assert_false(outcome->overflow);
    assert_false(node->done);
    node->done = true;
}

static void on_broken(void *ctx, struct job *job, int32_t code, const char *text)
{
    (void)ctx, (void)job;
    fail_msg("broken: %d %s", code, text);
}

/* ---- what is given, and what must come ---- */

static uint64_t mix(uint64_t x)
{
    x = (x ^ x >> 31) * UINT64_C(0x9E3779B97F4A7C15);
    return x ^ x >> 32;
}

/* Floats of very different sizes, so that the order of additions shows. */
static float value_of(uint32_t rank, uint64_t i)
{
    const uint64_t random = mix(mix(rank + 1) + i);

    return (float)((double)(int32_t)random / (double)(UINT64_C(1) << (random >> 58) % 40));
}

/* Elements from one rank to another: of an all-to-all, uneven, and 0 for some. */
static uint32_t pair_count(uint32_t from, uint32_t to)
{
    const uint32_t ranks = world.load.ranks;

    if (world.load.kind != ALL_TO_ALL) {
        return world.load.count;
    }
    if (world.load.sparse) {
        return to == (from + 1) % ranks || from == (to + 1) % ranks ? world.load.count : 0;
    }
    return world.load.count * (uint32_t)(mix(from * 1024 + to) % 4) / 2;
}

/* The sum of nodes' sums in the order of the nodes, as collective.h has it. */
static float sum_of(uint64_t i)
{
    const uint32_t nodes = world.load.nodes, ranks = world.load.ranks;
    double all = 0;

    for (uint32_t node = 0; node < nodes; node++) {
        double sum = 0;
        for (uint32_t rank = node; rank < ranks; rank += nodes) {
            sum += (double)value_of(rank, i);
        }
        all += (double)(float)sum;
    }
    return (float)all;
}

/* Elements of a rank's source and destination. */
static uint64_t source_count(uint32_t rank)
{
    const uint32_t ranks = world.load.ranks;
    uint64_t count = 0;

    if (world.load.kind == ALL_GATHER || world.load.kind == BROADCAST) {
        return world.load.count;
    }
    for (uint32_t to = 0; to < ranks; to++) {
        count += pair_count(rank, to);
    }
    return count;
}

static struct seqsync_view range(uint64_t first, uint64_t count)
{
    return (struct seqsync_view){(int64_t)first, {1, 1, (int64_t)count}, {0, 0, 1}};
}

/* One of the members' runs, or, where there is only one view, the whole. */
static void make_views(struct seqsync_view *views, uint32_t view_count, uint32_t rank, bool comes,
                       uint64_t first, uint64_t whole)
{
    for (uint32_t other = 0; other < view_count && view_count > 1; other++) {
        const uint32_t count = comes ? pair_count(other, rank) : pair_count(rank, other);
        views[other] = range(first, count);
        first += count;
    }
    if (view_count == 1) {
        views[0] = range(first, whole);
    }
}

static uint64_t destination_count(uint32_t rank)
{
    uint64_t count = 0;

    if (world.load.kind == REDUCE_SCATTER || world.load.kind == BROADCAST) {
        return world.load.count;
    }
    for (uint32_t from = 0; from < world.load.ranks; from++) {
        count += pair_count(from, rank);
    }
    return count;
}

/* A rank of the node has its run of the node's two buffers. */
static struct collect_part *make_part(struct node *node, uint32_t rank, uint64_t from_first,
                                      uint64_t to_first)
{
    const enum kind kind = world.load.kind;
    const uint32_t ranks = world.load.ranks;
    const uint32_t from =
        kind == ALL_TO_ALL || kind == REDUCE_SCATTER ? ranks : kind != BROADCAST || rank == ROOT;
    const uint32_t to =
        kind == ALL_TO_ALL || kind == ALL_GATHER ? ranks : kind != BROADCAST || rank != ROOT;
    struct collect_part *part =
        calloc(1, sizeof(*part) + (size_t)(from + to) * sizeof(part->views[0]));

    assert_non_null(part);
    part->kind = kind;
    part->dtype = SEQSYNC_F32;
    part->op = collect_reduces(kind) ? SEQSYNC_SUM : 0;
    part->root = kind == BROADCAST ? ROOT : 0;
    part->from_count = from;
    part->to_count = to;
    part->from = buffer_ref(&node->from);
    part->to = buffer_ref(&node->to);
    make_views(part->views, from, rank, false, from_first, source_count(rank));
    make_views(part->views + from, to, rank, true, to_first, destination_count(rank));
    return part;
}

/* ---- a run ---- */

static void node_open(uint32_t index)
{
    struct node *node = &world.nodes[index];
    const struct load *load = &world.load;
    uint64_t from = 0, to = 0;

    quota_init(&node->quota, UINT64_C(1) << 40, UINT64_C(1) << 40);
    node->job = calloc(1, sizeof(*node->job));
    assert_non_null(node->job);
    node->host = (struct job_host){.lanes = (struct lanes *)(void *)node,
                                   .bulk = (struct bulk *)(void *)node,
                                   .quota = &node->quota,
                                   .ops = {.on_collected = on_collected, .on_broken = on_broken},
                                   .ctx = node,
                                   .node = index};
    node->job->host = &node->host;
    node->job->id = JOB;
    node->job->refs = 1;
    node->job->world_size = load->ranks;
    node->job->direct_nodes = load->direct_nodes;
    for (uint32_t rank = 0; rank < load->ranks; rank++) {
        node->job->rank_nodes[rank] = rank % load->nodes;
        if (rank % load->nodes == index) {
            node->job->local_ranks[node->job->local_count++] = rank;
            from += source_count(rank);
            to += destination_count(rank);
        }
    }
    node->from.refs = node->to.refs = 1;
    node->from.segment.data = calloc(from + 1, sizeof(float));
    node->to.segment.data = calloc(to + 1, sizeof(float));
    assert_true(node->from.segment.data != NULL && node->to.segment.data != NULL);
}

static void node_begin(uint32_t index, const struct rank_set *group)
{
    struct collect_place places[SEQSYNC_LOCAL_RANKS_MAX];
    struct node *node = &world.nodes[index];
    float *from_data = (float *)(void *)node->from.segment.data;
    uint64_t from = 0, to = 0;

    for (uint32_t local = 0; local < node->job->local_count; local++) {
        const uint32_t rank = node->job->local_ranks[local];
        const uint64_t count = source_count(rank);
        places[local] = (struct collect_place){.rank = rank, .slot = SLOT};
        assert_true(job_collect_keep(node->job, local, SLOT, make_part(node, rank, from, to)));
        for (uint64_t i = 0; i < count; i++) {
            from_data[from + i] = value_of(rank, i);
        }
        from += count;
        to += destination_count(rank);
    }
    assert_int_equal(job_collect(node->job, index + 1, group, places, node->job->local_count), 0);
}

static void check_value(uint32_t rank, uint64_t i, float is, float wanted)
{
    if (memcmp(&is, &wanted, sizeof(is)) != 0) {
        fail_msg("kind %u, %u ranks on %u nodes, %u elements: rank %u has %g and not %g at %llu",
                 world.load.kind, world.load.ranks, world.load.nodes, world.load.count, rank,
                 (double)is, (double)wanted, (unsigned long long)i);
    }
}

/* @sums: of a reduction, all of them. @given[from]: elements that each has given ranks before. */
static void rank_check(uint32_t rank, const float *to, const float *sums, const uint64_t *given)
{
    const enum kind kind = world.load.kind;
    const uint64_t count = destination_count(rank);
    uint64_t at = 0;

    if (collect_reduces(kind)) {
        for (uint64_t i = 0; i < count; i++) {
            check_value(rank, i, to[i], sums[(kind == REDUCE_SCATTER ? rank * count : 0) + i]);
        }
        return;
    }
    for (uint32_t from = 0; from < world.load.ranks; from++) {
        if (kind == BROADCAST && (from != ROOT || rank == ROOT)) {
            continue;
        }
        for (uint32_t i = 0; i < pair_count(from, rank); i++, at++) {
            check_value(rank, at, to[at], value_of(from, given[from] + i));
        }
    }
}

static void check_results(void)
{
    const uint32_t ranks = world.load.ranks;
    const uint64_t all = (uint64_t)ranks * world.load.count;
    uint64_t given[SEQSYNC_RANKS_MAX] = {0};
    float *sums = calloc(all + 1, sizeof(*sums));

    assert_non_null(sums);
    for (uint64_t i = 0; i < all && collect_reduces(world.load.kind); i++) {
        sums[i] = sum_of(i);
    }
    for (uint32_t rank = 0; rank < ranks; rank++) {
        struct node *node = &world.nodes[rank % world.load.nodes];
        assert_true(node->done);
        rank_check(rank, (const float *)(const void *)node->to.segment.data + node->checked, sums,
                   given);
        node->checked += destination_count(rank);
        for (uint32_t from = 0; from < ranks && world.load.kind == ALL_TO_ALL; from++) {
            given[from] += pair_count(from, rank);
        }
    }
    free(sums);
}

static void node_close(struct node *node)
{
    assert_int_equal(node->job->refs, 1);
    assert_int_equal(node->from.refs, 1);
    assert_int_equal(node->to.refs, 1);
    assert_true(quota_room(&node->quota, 0) == UINT64_C(1) << 40);
    for (uint32_t i = 0; i < EXPECTED_BUCKETS; i++) {
        assert_null(node->expected[i]);
    }
    free(node->from.segment.data);
    free(node->to.segment.data);
    quota_deinit(&node->quota);
    free(node->job);
}

/* ---- a dead link ---- */

static bool is_cut(uint32_t a, uint32_t b)
{
    const uint32_t *ends = world.load.ends;

    return world.load.is_cut && ((a == ends[0] && b == ends[1]) || (a == ends[1] && b == ends[0]));
}

static void hold(const struct next *next)
{
    world.held = realloc(world.held, (world.held_count + 1) * sizeof(*next));
    assert_non_null(world.held);
    world.held[world.held_count++] = *next;
}

static void mend_cut(void)
{
    world.load.is_cut = false;
    for (size_t i = 0; i < world.held_count; i++) {
        add_next(&world.held[i]);
    }
    free(world.held);
}

/* Nothing moves any more. Who speaks first must be at an end of the link, and name the other. */
static void check_waits(void)
{
    uint32_t first = 0;

    for (uint32_t i = 0; i < world.load.nodes; i++) {
        bool passed_on;
        if (world.nodes[i].done) {
            continue;
        }
        const uint32_t other = job_collect_waits_for(world.nodes[i].job, i + 1, &passed_on);
        if (!passed_on && !is_cut(i, other)) {
            fail_msg("kind %u on %u nodes, %u elements, no link between %u and %u: %u blames %u",
                     world.load.kind, world.load.nodes, world.load.count, world.load.ends[0],
                     world.load.ends[1], i, other);
        }
        first += !passed_on;
    }
    const bool is_direct = world.load.nodes <= world.load.direct_nodes;
    if (is_direct && (world.load.kind == ALL_GATHER || world.load.kind == REDUCE_SCATTER)) {
        assert_int_equal(first, 2); /* each has something for each other */
    }
}

static void do_next(const struct next *next, const uint32_t *ids)
{
    switch (next->what) {
    case NEXT_GO:
        assert_int_equal(job_collect_go(world.nodes[next->node].job, next->node + 1, ids, false),
                         0);
        return;
    case NEXT_LANE:
        next->lane->run(next->lane);
        next->lane->done(next->lane);
        return;
    case NEXT_ARRIVAL:
        if (is_cut(next->node, next->header.node)) {
            hold(next);
        } else {
            arrive(next);
        }
        return;
    case NEXT_SENT:
        if (next->sent != NULL) {
            next->sent(next->owner);
        }
        return;
    }
}

/* The most of any node. */
struct cost {
    uint64_t messages; /* sent */
    uint64_t received;
    uint64_t bytes; /* sent */
};

static void run_all(const uint32_t *ids)
{
    while (world.next_count > 0) {
        const size_t at = (size_t)draw(world.next_count);
        const struct next next = world.next[at];
        world.next[at] = world.next[--world.next_count];
        do_next(&next, ids);
    }
}

static struct cost run(const struct load *load)
{
    uint32_t ids[SEQSYNC_NODES_MAX] = {0};
    struct cost cost = {0};
    struct rank_set group;

    world = (struct world){.load = *load, .random = load->seed};
    world.nodes = calloc(load->nodes, sizeof(*world.nodes));
    assert_non_null(world.nodes);
    rank_set_clear(&group);
    for (uint32_t rank = 0; rank < load->ranks; rank++) {
        rank_set_add(&group, rank);
    }
    for (uint32_t node = 0; node < load->nodes; node++) {
        ids[node] = node + 1;
        node_open(node);
        node_begin(node, &group);
    }
    for (uint32_t node = 0; node < load->nodes; node++) {
        add_next(&(struct next){.what = NEXT_GO, .node = node});
    }
    run_all(ids);
    if (load->is_cut) {
        check_waits();
        mend_cut();
        run_all(ids);
    }
    check_results();
    for (uint32_t i = 0; i < load->nodes; i++) {
        struct node *node = &world.nodes[i];
        cost.messages = node->messages > cost.messages ? node->messages : cost.messages;
        cost.received = node->received > cost.received ? node->received : cost.received;
        cost.bytes = node->bytes > cost.bytes ? node->bytes : cost.bytes;
        node_close(node);
    }
    free(world.nodes);
    free(world.next);
    return cost;
}

/* ---- tests ---- */

/* What each has for each other goes twice if it is little, besides a table. */
static const struct {
    const char *name;
    uint32_t count;  /* a slice of an all-reduce has no less than 64 elements */
    uint32_t phases; /* each with some 2 sqrt(n) messages */
    double bytes;    /* the most, times what a rank gives all others */
} kinds[KINDS_N] = {[ALL_REDUCE] = {"all-reduce", 64, 2, 3.4},
                    [REDUCE_SCATTER] = {"reduce-scatter", 16, 1, 2.1},
                    [ALL_GATHER] = {"all-gather", 16, 1, 1.21},
                    [ALL_TO_ALL] = {"all-to-all", 16, 1, 2.1},
                    [BROADCAST] = {"broadcast", 16, 1, 2}};

static void a_thousand_nodes_send_each_a_few_messages(void **state)
{
    static const uint32_t counts[] = {16, 17, 64, 251, 1024};
    const size_t sizes = sizeof(counts) / sizeof(counts[0]) - (SANITIZED ? 2 : thorough() ? 0 : 1);

    (void)state;
    print_message("                nodes  messages from a node  to it  bytes from it\n");
    for (enum kind kind = ALL_REDUCE; kind < KINDS_N; kind++) {
        for (size_t i = 0; i < sizes; i++) {
            const uint32_t n = counts[i];
            const struct cost cost = run(&(struct load){.kind = kind,
                                                        .nodes = n,
                                                        .ranks = n,
                                                        .direct_nodes = TEAMS_DIRECT_DEFAULT,
                                                        .count = kinds[kind].count,
                                                        .seed = i});
            const double whole = (double)kinds[kind].count * sizeof(float) * (n - 1);
            print_message("%-14s  %5u  %20u  %5u  %13u\n", kinds[kind].name, n,
                          (unsigned)cost.messages, (unsigned)cost.received, (unsigned)cost.bytes);
            assert_true((double)cost.bytes <= kinds[kind].bytes * whole);
            if (n > TEAMS_DIRECT_DEFAULT) {
                assert_true((double)cost.messages <= kinds[kind].phases * 2 * sqrt(n));
                assert_true((double)cost.received <= kinds[kind].phases * 2 * sqrt(n));
            }
        }
    }
}

/* Much of what is for one node goes straight there. What is for all goes in teams, which costs no
 * byte; an all-reduce is both. */
static void what_is_much_goes_once(void **state)
{
    static const double limits[KINDS_N] = {[ALL_REDUCE] = 2.05,
                                           [REDUCE_SCATTER] = 1,
                                           [ALL_GATHER] = 1.07,
                                           [ALL_TO_ALL] = 1.5, /* uneven */
                                           [BROADCAST] = 2.0 / 19};
    const uint32_t n = 20, count = 150001;
    const double whole = (double)count * sizeof(float) * (n - 1);

    (void)state;
    for (enum kind kind = ALL_REDUCE; kind < KINDS_N; kind++) {
        const struct cost cost = run(&(struct load){.kind = kind,
                                                    .nodes = n,
                                                    .ranks = n,
                                                    .direct_nodes = TEAMS_DIRECT_DEFAULT,
                                                    .count = count,
                                                    .seed = kind});
        print_message("%-14s  %.3f\n", kinds[kind].name, (double)cost.bytes / whole);
        assert_true((double)cost.bytes <= (limits[kind] + 1e-9) * whole);
    }
}

/* Ranks that share nodes or do not, nothing to move, little, much, and what is between. */
static void teams_of_every_shape_give_the_bits_of_the_direct_way(void **state)
{
    static const uint32_t sizes[] = {0, 1, 17, 300, 4096, 4097};

    (void)state;
    for (uint32_t nodes = 2; nodes <= (SANITIZED ? 7 : 20); nodes++) {
        for (uint32_t i = 0; i < 5 * sizeof(sizes) / sizeof(sizes[0]); i++) {
            (void)run(&(struct load){.kind = 1 + i % 5,
                                     .nodes = nodes,
                                     .ranks = nodes + (nodes + i) % 3 * nodes / 2,
                                     .direct_nodes = 1 + (nodes + i) % 4,
                                     .count = sizes[i / 5],
                                     .seed = i,
                                     .sparse = i % 2 == 0});
        }
    }
}

static void who_waits_at_a_dead_link_speaks_first(void **state)
{
    static const uint32_t sizes[] = {1, 300, 5000, 40000}, counts[] = {3, 5, 20};

    (void)state;
    for (enum kind kind = ALL_REDUCE; kind < KINDS_N; kind++) {
        for (uint32_t i = 0; i < (SANITIZED ? 6 : 24); i++) {
            const uint32_t nodes = counts[i % 3], end = i / 3 % nodes;
            (void)run(&(struct load){.kind = kind,
                                     .nodes = nodes,
                                     .ranks = nodes + i % 2,
                                     .direct_nodes = 5,
                                     .count = sizes[i % 4],
                                     .seed = i,
                                     .is_cut = true,
                                     .ends = {end, (end + 1 + i % (nodes - 1)) % nodes}});
        }
    }
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_thousand_nodes_send_each_a_few_messages),
        cmocka_unit_test(what_is_much_goes_once),
        cmocka_unit_test(teams_of_every_shape_give_the_bits_of_the_direct_way),
        cmocka_unit_test(who_waits_at_a_dead_link_speaks_first),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    /* Jobs' tables are mostly empty: they must stay pages that nobody has touched. */
    (void)mallopt(M_MMAP_THRESHOLD, 128 * 1024);
    return cmocka_run_group_tests_name("sim_groups", tests, NULL, NULL);
}
