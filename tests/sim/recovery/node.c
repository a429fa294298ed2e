/* A daemon around its engine, as in daemon/driver. Control messages arrive once and in order, or
 * the connection ends. */
#include "tests/sim/recovery/world.h"

#include <seqsync/status.h>
#include <stdlib.h>
#include <string.h>

static const char *const names[NODES_MAX] = {"n0", "n1", "n2", "n3"};

/* NULL if the peer is down. */
static struct item *send_to(struct node *node, uint32_t to, enum item_kind kind)
{
    struct node *peer = &node->world->nodes[to];

    if (node->connections[to] == 0 || peer->engine == NULL) {
        return NULL;
    }
    struct item *item = queue_add(node->world, &peer->from[node->index], kind);
    item->connection = node->connections[to];
    return item;
}

static const void *keep(struct item *item, const void *payload, uint32_t bytes)
{
    if (bytes > sizeof(item->values)) {
        abort();
    }
    return bytes > 0 ? memcpy(item->values, payload, bytes) : NULL;
}

static void send_message(struct node *node, uint32_t to, const struct message *message)
{
    struct item *item = send_to(node, to, ITEM_MESSAGE);

    if (item == NULL) {
        return;
    }
    item->message = *message;
    if (message->kind == MESSAGE_GATHER) {
        item->message.gather.payload =
            keep(item, message->gather.payload, message->gather.payload_bytes);
    } else if (message->kind == MESSAGE_AGREED) {
        item->message.agreed.payload =
            keep(item, message->agreed.payload, message->agreed.payload_bytes);
    }
}

static void log_send(void *ctx, uint32_t to, const struct entry *entry)
{
    struct item *item = send_to(ctx, to, ITEM_ENTRY);

    if (item != NULL) {
        item->entry = *entry;
    }
}

static void log_committed(void *ctx, const struct entry *entry)
{
    struct node *node = ctx;

    queue_add(node->world, &node->committed, ITEM_ENTRY)->entry = *entry;
}

static void perform(struct node *node, const struct action *action)
{
    static const int64_t zeros[SEATS_MAX];
    static const struct step_shape shape = {.local_tokens = zeros, .local_area = zeros};
    struct world *world = node->world;
    struct item *item = NULL;

    switch (action->kind) {
    case ACTION_REPLY:
        worker_reply(world, action);
        break;
    case ACTION_MESSAGE:
        send_message(node, action->message.node, action->message.message);
        break;
    case ACTION_PING:
        (void)send_to(node, action->ping.node, ITEM_PING);
        break;
    case ACTION_PROPOSE:
        if (action->entry->kind == ENTRY_JOB_FORMED) {
            generation_announced(node, action->entry);
        }
        control_log_propose(&node->log, action->entry);
        break;
    case ACTION_TELL:
        control_log_tell(&node->log, action->tell.node, action->tell.entry);
        break;
    case ACTION_ADMIT:
        queue_add(world, &node->local, ITEM_EVENT)->event =
            (struct event){.kind = EVENT_ADMITTED, .admitted.job = action->job.job};
        break;
    case ACTION_PLAN:
        queue_add(world, &node->local, ITEM_EVENT)->event = (struct event){
            .kind = EVENT_PLANNED,
            .planned = {.job = action->job.job, .step = action->job.step, .shape = &shape}};
        break;
    case ACTION_STORE:
        item = queue_add(world, &node->client.requests, ITEM_STORE);
        item->action = *action;
        item->record = *action->store.record;
        break;
    case ACTION_TRACE:
        if (action->trace.level < 7) {
            note(world, "n%u: %s", node->index, action->trace.text);
        }
        break;
    default:
        break; /* the job has no tensors, and a worker hangs up after a failure */
    }
}

static void step(struct node *node, struct event event)
{
    struct actions actions;

    event.now_ns = node->world->now_ns;
    engine_step(node->engine, &event, &actions);
    for (uint32_t i = 0; i < actions.count; i++) {
        perform(node, &actions.items[i]);
    }
}

static void settle(struct node *node)
{
    while (node->committed.head != NULL) {
        struct item *item = queue_take(&node->committed);
        step(node, (struct event){.kind = EVENT_COMMITTED, .entry = &item->entry});
        free(item);
    }
    node->deadline_ns = engine_deadline_ns(node->engine);
}

void node_feed(struct node *node, struct event event)
{
    step(node, event);
    settle(node);
}

void node_follow(struct node *node, uint32_t coordinator, uint64_t term)
{
    const bool changed = coordinator != node->log.conductor;

    node_feed(node, (struct event){.kind = EVENT_CONDUCTOR, .conductor = {coordinator, term}});
    control_log_follow(&node->log, coordinator);
    if (changed) {
        (void)send_to(node, coordinator, ITEM_FOLLOWS);
    }
}

static void feed_cancel(struct node *node, uint32_t from)
{
    node_feed(node,
              (struct event){.kind = EVENT_CANCEL, .cancel = {.job = JOB_NAME, .node = from}});
}

void node_cancel(struct node *node)
{
    feed_cancel(node, node->index);
    (void)send_to(node, node->log.conductor, ITEM_CANCEL);
}

static void feed_peer(struct node *node, enum event_kind kind, uint32_t peer)
{
    node_feed(node, (struct event){.kind = kind, .peer = {peer, "the connection ended"}});
}

static void receive_connected(struct node *node, uint32_t from, const struct item *item)
{
    feed_peer(node, EVENT_PEER_HEARD, from);
    if (item->kind == ITEM_PING) {
        (void)send_to(node, from, ITEM_PONG);
    } else if (item->kind == ITEM_MESSAGE) {
        node_feed(node, (struct event){.kind = EVENT_MESSAGE, .message = {from, &item->message}});
    } else if (item->kind == ITEM_ENTRY) {
        (void)control_log_receive(&node->log, from, &item->entry);
        settle(node);
    } else if (item->kind == ITEM_FOLLOWS) {
        feed_peer(node, EVENT_FOLLOWER, from);
    } else if (item->kind == ITEM_CANCEL) {
        feed_cancel(node, from);
    }
}

void node_receive(struct node *node, uint32_t from)
{
    struct item *item = queue_take(&node->from[from]);

    if ((item->kind == ITEM_UP || item->kind == ITEM_LOST) && node->connections[from] != 0) {
        node->connections[from] = 0;
        feed_peer(node, EVENT_PEER_LOST, from);
    }
    if (item->kind == ITEM_UP) {
        node->connections[from] = item->connection;
        if (from == node->log.conductor) {
            control_log_restart(&node->log);
        }
        feed_peer(node, EVENT_PEER_UP, from);
    } else if (item->kind != ITEM_LOST && item->connection == node->connections[from]) {
        receive_connected(node, from, item);
    }
    free(item);
}

void node_connect(struct node *a, struct node *b)
{
    struct world *world = a->world;

    if (a != b && a->engine != NULL && b->engine != NULL) {
        const uint64_t connection = ++world->last_number;
        queue_clear(&a->from[b->index]);
        queue_clear(&b->from[a->index]);
        queue_add(world, &a->from[b->index], ITEM_UP)->connection = connection;
        queue_add(world, &b->from[a->index], ITEM_UP)->connection = connection;
    }
}

void node_open(struct node *node, uint32_t coordinator, uint64_t term)
{
    static const struct control_log_ops ops = {log_send, log_committed};
    struct world *world = node->world;
    const struct engine_config config = {.node = node->index,
                                         .node_count = world->scenario->nodes,
                                         .node_names = names,
                                         .join_timeout_ns = 15000 * MS,
                                         .step_timeout_ns = world->scenario->step_timeout_ms * MS,
                                         .peer_silence_ns = 3000 * MS,
                                         .ping_interval_ns = 500 * MS,
                                         .regroup_ns = 2000 * MS,
                                         .incarnation = mix(node->life),
                                         .has_store = world->scenario->has_store,
                                         .conductor = coordinator,
                                         .term = term};

    if (engine_new(&config, world->now_ns, &node->engine) != 0) {
        abort();
    }
    queue_clear(&node->local); /* calls on connections to its former life */
    node->deadline_ns = engine_deadline_ns(node->engine);
    control_log_init(&node->log, node->index, config.node_count, &ops, node);
    control_log_follow(&node->log, coordinator);
    for (uint32_t peer = 0; peer < config.node_count; peer++) {
        node_connect(node, &world->nodes[peer]);
    }
}

void node_start(struct node *node)
{
    note(node->world, "n%u starts", node->index);
    node->alive = true;
    node->life = ++node->world->last_number;
    node->restart_ns = NEVER;
    node->client.poll_ns = node->world->now_ns;
    if (!node->world->scenario->has_store) {
        node_open(node, 0, 0);
    }
}

void node_kill(struct node *node, bool noticed)
{
    static const struct job_end lost = {.code = SEQSYNC_ERR_DAEMON_LOST, .text = "daemon lost"};
    struct world *world = node->world;

    for (uint32_t i = 0; i < world->scenario->nodes; i++) {
        struct node *peer = &world->nodes[i];
        if (peer != node && peer->engine != NULL && noticed) {
            if (draw(&world->random, 2) == 0) {
                queue_clear(&peer->from[node->index]); /* it had not been sent yet */
            }
            (void)queue_add(world, &peer->from[node->index], ITEM_LOST);
        }
        queue_clear(&node->from[i]);
        node->connections[i] = 0;
    }
    for (uint32_t seat = 0; seat < world->scenario->seats; seat++) {
        const struct worker *worker = &world->workers[seat];
        if (worker->node == node->index && worker->handle != 0) {
            worker_reply(world, &(struct action){.reply = {.worker = worker->handle,
                                                           .kind = REPLY_FAILURE,
                                                           .end = &lost}});
        }
    }
    if (node->client.request != NULL && node->client.phase == CLIENT_SENT) {
        struct item *late = queue_add(world, &world->store.late, ITEM_STORE);
        late->action = node->client.request->action;
        late->record = node->client.request->record;
    }
    free(node->client.request);
    queue_clear(&node->client.requests);
    queue_clear(&node->local);
    node->client = (struct store_client){.cut_until_ns = node->client.cut_until_ns};
    node->engine = engine_free(node->engine);
    node->alive = false;
    node->deadline_ns = NEVER;
    node->stopped_until_ns = 0;
}
