/* A model of etcd with the coordinator's key and one record, and of each daemon's client. */
#include "tests/sim/recovery/world.h"

#include <stdlib.h>

#define LEASE_NS (2000 * MS)
#define POLL_NS (1000 * MS)
#define EAGER_POLL_NS (100 * MS)
#define GIVE_UP_NS (300 * MS)

static void expire(struct world *world)
{
    if (world->store.term != 0 && world->now_ns >= world->store.expiry_ns) {
        note(world, "store: term %llu has expired", (unsigned long long)world->store.term);
        world->store.term = 0;
    }
}

/* False if a comparison fails. Leaves the answer in the request's record. */
static bool transact(struct world *world, struct item *request)
{
    struct store *store = &world->store;
    const enum store_op op = request->action.store.op;

    expire(world);
    if (op == STORE_READ) {
        request->record = store->record;
        return true;
    }
    if (request->record.revision != store->record.revision ||
        (request->action.store.term != store->term && world->scenario->mutation != NO_TERM)) {
        return false;
    }
    note(world, "store: generation %llu is %s", (unsigned long long)request->record.generation,
         op == STORE_WRITE ? "written" : "deleted");
    request->record.revision = ++store->revision;
    store->record = op == STORE_WRITE ? request->record : (struct job_record){.revision = 0};
    return true;
}

void store_land_late(struct world *world)
{
    struct item *request = queue_take(&world->store.late);

    (void)transact(world, request);
    free(request);
}

static void poll_key(struct node *node)
{
    struct world *world = node->world;
    struct store *store = &world->store;

    expire(world);
    if (store->holder == node->index && store->holder_life != node->life) {
        store->term = 0; /* revoked after a crash */
    }
    if (store->term == 0 && node->client.competes) {
        store->term = ++store->revision;
        store->holder = node->index;
        store->holder_life = node->life;
        note(world, "store: n%u has term %llu", node->index, (unsigned long long)store->term);
    }
    if (store->holder == node->index) {
        store->expiry_ns = world->now_ns + LEASE_NS;
    }
    node->client.holder = store->holder;
    node->client.key_term = store->term;
}

static bool hears_coordinator(const struct node *node)
{
    struct peer_view peer = {.up = node->engine != NULL};

    if (peer.up && node->log.conductor != node->index) {
        engine_peer(node->engine, node->log.conductor, &peer);
    }
    return peer.up;
}

/* The request reaches the store, now, later or never. */
static void arrive(struct node *node)
{
    enum { PROMPT, SLOW, UNANSWERED, LATE, DROPPED, FATES_N };
    struct world *world = node->world;
    struct store_client *client = &node->client;
    const uint32_t fate = world->now_ns < client->cut_until_ns ? DROPPED
                          : world->now_ns < world->store.flaky_until_ns
                              ? draw(&world->random, FATES_N)
                              : PROMPT;

    client->failed = fate >= UNANSWERED;
    if (fate <= UNANSWERED && client->request == NULL) {
        poll_key(node);
    } else if (fate <= UNANSWERED) {
        client->failed |= !transact(world, client->request);
    } else if (fate == LATE && client->request != NULL) {
        struct item *late = queue_add(world, &world->store.late, ITEM_STORE);
        late->action = client->request->action;
        late->record = client->request->record;
        late->at_ns += draw(&world->random, 3000) * MS;
    }
    client->due_ns = world->now_ns + (fate == PROMPT ? 4 * MS
                                      : fate == SLOW ? draw(&world->random, 2500) * MS
                                                     : GIVE_UP_NS);
}

static void answer_poll(struct node *node)
{
    struct store_client *client = &node->client;
    const bool has_key = !client->failed && client->key_term != 0;

    client->may_hold = client->competes && client->failed;
    if (has_key && node->engine == NULL) {
        node_open(node, client->holder, client->key_term);
    } else if (has_key && client->key_term != client->term) {
        node_follow(node, client->holder, client->key_term);
    }
    client->term = has_key ? client->key_term : client->term;
    client->poll_ns =
        node->world->now_ns + (has_key && hears_coordinator(node) ? POLL_NS : EAGER_POLL_NS);
}

static void answer_request(struct node *node)
{
    struct store_client *client = &node->client;
    struct item *request = client->request;

    client->request = NULL;
    if (!client->failed && request->action.store.op == STORE_WRITE) {
        client->written = request->record.revision;
    }
    node_feed(node, (struct event){.kind = EVENT_STORED,
                                   .stored = {request->action.store.request,
                                              client->failed ? NULL : &request->record}});
    free(request);
}

static uint64_t poll_due_ns(const struct store_client *client)
{
    return client->poll_ns > client->late_until_ns ? client->poll_ns : client->late_until_ns;
}

uint64_t store_due_ns(const struct node *node)
{
    const struct store_client *client = &node->client;

    if (!node->alive || !node->world->scenario->has_store) {
        return NEVER;
    }
    if (client->phase != CLIENT_IDLE) {
        return client->due_ns;
    }
    const uint64_t request_ns = queue_due_ns(&client->requests);
    return request_ns < poll_due_ns(client) ? request_ns : poll_due_ns(client);
}

void store_serve(struct node *node)
{
    struct store_client *client = &node->client;
    struct world *world = node->world;

    if (client->phase == CLIENT_IDLE) {
        if (queue_due_ns(&client->requests) < poll_due_ns(client)) {
            client->request = queue_take(&client->requests);
        }
        client->competes =
            client->may_hold || node->log.conductor == node->index || !hears_coordinator(node);
        client->phase = CLIENT_SENT;
        client->due_ns = world->now_ns + 4 * MS;
    } else if (client->phase == CLIENT_SENT) {
        client->phase = CLIENT_ANSWERED;
        arrive(node);
    } else {
        client->phase = CLIENT_IDLE;
        (client->request != NULL ? answer_request : answer_poll)(node);
    }
}
