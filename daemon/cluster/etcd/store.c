#include "daemon/cluster/etcd/store.h"

#include "daemon/host/log.h"
#include "daemon/runtime/loop.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#define COORDINATOR "coordinator"
#define LAST_COORDINATOR "last-coordinator"
#define MEMBERS "members"
#define TAKEOVER "takeover"
#define NO_SPACE "space exceeded" /* in etcd's message */

#define LEASE_S 2
#define RENEW_NS (250 * LOOP_NS_PER_MS) /* plus a write and a failed renewal: less than a lease */
#define POLL_NS (1000 * LOOP_NS_PER_MS)
#define FAST_POLL_NS (100 * LOOP_NS_PER_MS)
#define FAST_FOR_NS (5000 * LOOP_NS_PER_MS) /* after the coordinator was lost or came back */
#define STOP_NS (1000 * LOOP_NS_PER_MS)     /* for the requests that wait at shutdown */
#define HOLD_NS (5000 * LOOP_NS_PER_MS)     /* for other nodes to take a vacant lease */
#define PROBE_NS (2000 * LOOP_NS_PER_MS)    /* between two tests whether etcd is full ... */
#define PROBE_NODE_NS (20 * LOOP_NS_PER_MS) /* ... and so much more for each member */
#define REQUESTS_MAX 256

struct request {
    enum store_op op;
    uint64_t number;
    uint64_t term;
    int64_t members_revision;
    bool done;
    struct job_record record;
};

struct store {
    const struct config *config;
    struct store_ops ops;
    void *ctx;
    uv_async_t async;
    uv_thread_t thread;
    uint64_t refused_first; /* requests that found the ring full; 0 = none */
    uint64_t refused_last;

    /* The thread's own. */
    struct gateway gateway;
    struct store_view known;
    int64_t lease;
    int64_t members_seen; /* revision */
    uint64_t renew_ns;
    bool renew_failed;
    bool competed; /* and has seen no holder since: the others may take it for the last one */
    bool refused;  /* the last change of a record was */
    uint64_t poll_ns;
    uint64_t probe_ns;
    int64_t revision_seen;
    int64_t members_created; /* revision; 0 = not known */
    int64_t takeover_seen;   /* revision */
    uint64_t takeover_ns;    /* when to ask for it next; 0 = the coordinator is heard */
    uint64_t yields_ns;      /* until then this node does not compete */
    uint64_t outdated_ns;    /* since when the key has a holder of an earlier term; or 0 */

    uv_mutex_t mutex; /* for the rest */
    uv_cond_t wake;
    bool stopping;
    uint64_t stop_ns;
    uint32_t unheard; /* a coordinator, or MEMBERS_NONE */
    uint32_t reach;
    uint64_t fast_until_ns;
    bool poll_now;
    struct store_view view;
    char *members; /* read, and not yet passed on */
    int64_t members_revision;
    char *change; /* to be written */
    int64_t change_revision;
    uint64_t answered; /* <= served <= asked; the thread may use request number `served` unlocked */
    uint64_t served;
    uint64_t asked;
    struct request requests[REQUESTS_MAX];
};

/* Stores the members of @config unless etcd has a list. */
static void seed(struct gateway *gateway, const struct config *config)
{
    char *text = members_format(config, /* force= */ false);

    if (text != NULL) {
        json_decref(gateway_call(
            gateway, "kv/txn",
            json_pack("{s:[o], s:[o,o]}", "compare", gateway_equals(gateway, MEMBERS, "MOD", 0),
                      "success", gateway_put(gateway, MEMBERS, text, 0),
                      gateway_put(gateway, LAST_COORDINATOR, config->node_name, 0)),
            GATEWAY_WRITE_MS));
    }
    free(text);
}

/* ---- the start ---- */

static bool read_start(struct gateway *gateway, struct gateway_entry *members,
                       struct gateway_entry *last)
{
    json_t *answer = NULL;

    for (uint32_t i = 0; answer == NULL && i < gateway->config->etcd_url_count; i++) {
        answer = gateway_call(gateway, "kv/txn",
                              json_pack("{s:[o,o]}", "success", gateway_get(gateway, MEMBERS),
                                        gateway_get(gateway, LAST_COORDINATOR)),
                              GATEWAY_WRITE_MS);
    }
    free(members->value);
    free(last->value);
    const bool have_last = gateway_entry(answer, 1, last);
    const bool read = gateway_entry(answer, 0, members) && have_last;
    json_decref(answer);
    return read;
}

int store_join(struct config *config, char ret_why[STORE_WHY_MAX])
{
    struct gateway gateway;
    struct gateway_entry members = {0};
    struct gateway_entry last = {0};
    char why[GATEWAY_WHY_MAX];
    int r = -EAGAIN;

    if (gateway_open(&gateway, config) < 0) {
        (void)snprintf(ret_why, STORE_WHY_MAX, "%s", gateway.why);
        return -EINVAL;
    }
    bool read = read_start(&gateway, &members, &last);
    const bool open = read && config->etcd_cert_file[0] != '\0' &&
                      strncmp(config->etcd_urls[gateway.url], "https:", 6) == 0 &&
                      gateway_admits_anyone(&gateway);
    if (read && !open && members.value == NULL && config->etcd_seed &&
        config->members[0].endpoint[0] != '\0') {
        seed(&gateway, config);
        read = read_start(&gateway, &members, &last);
    }
    if (open) {
        (void)snprintf(ret_why, STORE_WHY_MAX,
                       "etcd at %s admits clients without a certificate, who could add members; "
                       "try: start etcd with --client-cert-auth and --trusted-ca-file",
                       config->etcd_urls[gateway.url]);
        r = -EINVAL;
    } else if (!read) {
        (void)snprintf(ret_why, STORE_WHY_MAX, "etcd does not answer: %s", gateway.why);
    } else if (members.value == NULL && strstr(gateway.why, NO_SPACE) != NULL) {
        (void)snprintf(ret_why, STORE_WHY_MAX, "cannot store the member list: %s", gateway.why);
    } else if (members.value == NULL && !config->etcd_seed) {
        (void)snprintf(ret_why, STORE_WHY_MAX,
                       "etcd has no member list, and this node has [cluster] seed = no; start a "
                       "founding node, and run seqctl cluster add there");
    } else if (members.value == NULL) {
        (void)snprintf(ret_why, STORE_WHY_MAX,
                       "etcd has no member list yet; the first daemon with [peers] stores its own");
    } else if (!members_parse(config, members.value, why, sizeof(why))) {
        (void)snprintf(ret_why, STORE_WHY_MAX, "the member list in etcd is invalid: %s", why);
    } else if (config->node == MEMBERS_NONE) {
        (void)snprintf(ret_why, STORE_WHY_MAX,
                       "%s is not in the member list in etcd; run seqctl cluster add on a member",
                       config->node_name);
    } else {
        const uint32_t node = members_find(config, last.value);
        config->coordinator = node != MEMBERS_NONE ? node : 0;
        r = 0;
    }
    free(members.value);
    free(last.value);
    config->etcd_url_first = gateway.url;
    gateway_close(&gateway);
    return r;
}

/* ---- the thread ---- */

static json_t *call_lease(struct store *store, const char *path, int64_t lease)
{
    return gateway_call(&store->gateway, path, json_pack("{s:I}", "ID", (json_int_t)lease),
                        GATEWAY_READ_MS);
}

/* Renews the lease if that is due. False if that failed: then no slow request may follow. */
static bool keep_lease(struct store *store)
{
    const uint64_t now_ns = loop_now_ns();

    if (store->lease == 0 || now_ns < store->renew_ns) {
        return store->lease == 0 || !store->renew_failed;
    }
    json_t *answer = call_lease(store, "lease/keepalive", store->lease);

    store->renew_ns = now_ns + (answer != NULL ? RENEW_NS : FAST_POLL_NS);
    if (answer != NULL && gateway_number(answer, "TTL") <= 0) {
        store->lease = 0;
        store->poll_ns = 0;
    }
    store->renew_failed = answer == NULL;
    json_decref(answer);
    return !store->renew_failed;
}

/* The next poll shows the outcome. */
static void compete(struct store *store)
{
    struct gateway *gateway = &store->gateway;
    const char *name = store->config->node_name;

    if (store->lease == 0) {
        store->renew_ns = loop_now_ns() + RENEW_NS;
        json_t *granted = gateway_call(gateway, "lease/grant", json_pack("{s:i}", "TTL", LEASE_S),
                                       GATEWAY_WRITE_MS);
        store->lease = gateway_number(granted, "ID");
        json_decref(granted);
    }
    if (store->lease == 0) {
        return;
    }
    json_t *answer = gateway_call(
        gateway, "kv/txn",
        json_pack("{s:[o], s:[o,o]}", "compare", gateway_equals(gateway, COORDINATOR, "CREATE", 0),
                  "success", gateway_put(gateway, COORDINATOR, name, store->lease),
                  gateway_put(gateway, LAST_COORDINATOR, name, 0)),
        GATEWAY_WRITE_MS);
    store->poll_ns = answer != NULL ? 0 : store->poll_ns;
    json_decref(answer);
}

static void follow(struct store *store, const struct gateway_entry *holder, uint32_t unheard)
{
    const uint32_t self = store->config->node;
    const uint32_t node = members_find(store->config, holder->value);
    struct store_view *known = &store->known;
    const uint64_t now_ns = loop_now_ns();
    /* From a backup. That node revokes the lease or it expires, and the coordinator takes a new
     * one. */
    const bool outdated = holder->value != NULL && node != known->coordinator &&
                          (uint64_t)holder->created < known->term;

    if (outdated != (store->outdated_ns != 0)) {
        store->outdated_ns = outdated ? now_ns : 0;
        known->restores += outdated;
    }
    known->vacant = holder->value == NULL;
    if (known->vacant) {
        if (now_ns >= store->yields_ns &&
            (known->coordinator == self || known->coordinator == unheard || store->competed)) {
            store->competed = true;
            compete(store);
        }
    } else if (node == self && (holder->lease != store->lease || store->lease == 0)) {
        log_msg(LOG_LEVEL_NOTICE, "revoking the lease of an earlier daemon of this node");
        json_t *answer = call_lease(store, "lease/revoke", holder->lease);
        store->poll_ns = answer != NULL ? 0 : store->poll_ns;
        json_decref(answer);
    } else if (!outdated || now_ns - store->outdated_ns > HOLD_NS) {
        store->competed = false;
        store->lease = node == self ? store->lease : 0; /* an unused one expires */
        if (node != MEMBERS_NONE) {
            known->coordinator = node;
            known->term = (uint64_t)holder->created;
        }
    }
}

/* Asks a coordinator that keeps its lease, but is not heard, to give way. */
static void ask_for_takeover(struct store *store, bool unheard, uint32_t reach)
{
    const uint64_t now_ns = loop_now_ns();
    char text[16];

    if (!unheard || reach < 2) {
        store->takeover_ns = 0;
    } else if (store->takeover_ns == 0) {
        store->takeover_ns = now_ns + HOLD_NS; /* the lease of a dead one has expired by then */
    } else if (now_ns >= store->takeover_ns) {
        store->takeover_ns = now_ns + POLL_NS;
        (void)snprintf(text, sizeof(text), "%u", reach);
        json_decref(gateway_call(
            &store->gateway, "kv/txn",
            json_pack("{s:[o]}", "success", gateway_put(&store->gateway, TAKEOVER, text, 0)),
            GATEWAY_WRITE_MS));
    }
}

static void give_way(struct store *store, const struct gateway_entry *takeover, uint32_t reach)
{
    const bool is_new = takeover->value != NULL && store->takeover_seen >= 0 &&
                        takeover->modified > store->takeover_seen;

    store->takeover_seen = takeover->modified;
    if (is_new && store->lease != 0 && store->known.coordinator == store->config->node &&
        strtoul(takeover->value, NULL, 10) > reach) {
        log_msg(LOG_LEVEL_WARNING, "giving up the coordinator's lease: other nodes reach more "
                                   "members than this one, and do not hear it");
        json_decref(call_lease(store, "lease/revoke", store->lease));
        store->lease = 0;
        store->yields_ns = loop_now_ns() + HOLD_NS;
    }
}

/* A full etcd refuses a transaction with a write, even if its condition never holds. */
static void probe_space(struct store *store)
{
    struct gateway *gateway = &store->gateway;
    json_t *answer = gateway_call(gateway, "kv/txn",
                                  json_pack("{s:[o], s:[o]}", "compare",
                                            gateway_equals(gateway, TAKEOVER, "MOD", -1), "success",
                                            gateway_put(gateway, TAKEOVER, "0", 0)),
                                  GATEWAY_READ_MS);

    store->probe_ns = loop_now_ns() + PROBE_NS + store->config->member_count * PROBE_NODE_NS;
    if (answer != NULL) {
        store->known.full[0] = '\0';
    } else if (strstr(gateway->why, NO_SPACE) != NULL) {
        memcpy(store->known.full, gateway->why, sizeof(store->known.full));
    }
    json_decref(answer);
}

/* Reads the coordinator, and the members if they have changed. */
static void poll_keys(struct store *store, uint32_t unheard, uint32_t reach, bool fast)
{
    struct gateway *gateway = &store->gateway;
    struct gateway_entry holder;
    struct gateway_entry takeover;
    struct gateway_entry members;
    json_t *answer = gateway_call(
        gateway, "kv/txn",
        json_pack("{s:[o], s:[o,o], s:[o,o,o]}", "compare",
                  gateway_equals(gateway, MEMBERS, "MOD", store->members_seen), "success",
                  gateway_get(gateway, COORDINATOR), gateway_get(gateway, TAKEOVER), "failure",
                  gateway_get(gateway, COORDINATOR), gateway_get(gateway, TAKEOVER),
                  gateway_get(gateway, MEMBERS)),
        GATEWAY_READ_MS);
    const bool read = gateway_entry(answer, 0, &holder);
    const bool asked = gateway_entry(answer, 1, &takeover);
    const bool changed = gateway_entry(answer, 2, &members);
    const int64_t revision = gateway_number(json_object_get(answer, "header"), "revision");

    json_decref(answer);
    store->poll_ns = loop_now_ns() + (fast || holder.value == NULL ? FAST_POLL_NS : POLL_NS);
    if (changed) { /* a list that is gone or new tells that the keys were deleted */
        store->known.restores +=
            store->members_created != 0 && members.created != store->members_created;
        store->members_created = members.created;
    }
    if (members.value != NULL) {
        store->members_seen = members.modified;
        uv_mutex_lock(&store->mutex);
        free(store->members);
        store->members = members.value;
        store->members_revision = members.modified;
        uv_mutex_unlock(&store->mutex);
    } else if (changed) {
        seed(gateway, store->config); /* etcd has lost its data */
    }
    if (read) {
        store->known.outage[0] = '\0';
        store->known.restores += revision < store->revision_seen;
        store->revision_seen = revision;
        follow(store, &holder, unheard);
        ask_for_takeover(store, holder.value != NULL && store->known.coordinator == unheard, reach);
    } else if (gateway->failures > store->config->etcd_url_count) {
        memcpy(store->known.outage, gateway->why, sizeof(store->known.outage));
    }
    if (asked) {
        give_way(store, &takeover, reach);
    }
    if (read && loop_now_ns() >= store->probe_ns && keep_lease(store)) {
        probe_space(store);
    }
    free(holder.value);
    free(takeover.value);
}

static bool read_record(struct store *store, const char *key, struct job_record *record)
{
    struct gateway_entry entry;
    json_t *answer = gateway_call(
        &store->gateway, "kv/txn",
        json_pack("{s:[o]}", "success", gateway_get(&store->gateway, key)), GATEWAY_WRITE_MS);
    const bool read = gateway_entry(answer, 0, &entry);

    record->revision = (uint64_t)entry.modified;
    record->generation = 0;
    record->seat_count = 0;
    if (entry.value != NULL && !record_parse(store->config, entry.value, record)) {
        log_msg(LOG_LEVEL_WARNING,
                "the record %s in etcd is malformed; seqctl cancel %s deletes it", key,
                record->name);
    }
    free(entry.value);
    json_decref(answer);
    return read;
}

static bool serve(struct store *store, struct request *request)
{
    struct gateway *gateway = &store->gateway;
    struct job_record *record = &request->record;
    char key[SEQSYNC_NAME_MAX + 32];

    /* Term 0 would compare equal to a vacant key. */
    if (request->term == 0 || request->term != store->known.term ||
        store->known.coordinator != store->config->node || store->known.outage[0] != '\0') {
        return false;
    }
    (void)snprintf(key, sizeof(key), "jobs/%u/%s", record->uid, record->name);
    if (request->op == STORE_READ) {
        return read_record(store, key, record);
    }
    char *text = request->op == STORE_WRITE ? record_format(store->config, record) : NULL;
    if (request->op == STORE_WRITE && text == NULL) {
        return false;
    }
    json_t *answer = gateway_call(
        gateway, "kv/txn",
        json_pack("{s:[o,o,o], s:[o]}", "compare",
                  gateway_equals(gateway, COORDINATOR, "CREATE", (int64_t)request->term),
                  gateway_equals(gateway, MEMBERS, "MOD", request->members_revision),
                  gateway_equals(gateway, key, "MOD", (int64_t)record->revision), "success",
                  text != NULL ? gateway_put(gateway, key, text, 0) : gateway_delete(gateway, key)),
        GATEWAY_WRITE_MS);
    const int64_t revision = gateway_number(json_object_get(answer, "header"), "revision");
    const bool done = gateway_succeeded(answer) && revision > 0;
    if (answer != NULL && !done && !store->refused) {
        log_msg(LOG_LEVEL_NOTICE,
                "etcd has refused a change of %s: the term, record or member list is outdated",
                key);
    }
    store->refused = answer != NULL && !done;
    store->revision_seen = done ? revision : store->revision_seen;
    record->revision = (uint64_t)revision;
    store->poll_ns = done ? store->poll_ns : 0; /* the term may be over */
    json_decref(answer);
    free(text);
    return done;
}

static void write_members(struct store *store, const char *text, int64_t revision)
{
    struct gateway *gateway = &store->gateway;

    json_decref(gateway_call(gateway, "kv/txn",
                             json_pack("{s:[o], s:[o]}", "compare",
                                       gateway_equals(gateway, MEMBERS, "MOD", revision), "success",
                                       gateway_put(gateway, MEMBERS, text, 0)),
                             GATEWAY_WRITE_MS));
    store->poll_ns = 0;
}

/* Does what is due, unlocked meanwhile, or waits for it. */
static void work(struct store *store)
{
    const uint64_t now_ns = loop_now_ns();
    const uint64_t renew_ns = store->lease != 0 ? store->renew_ns : UINT64_MAX;
    const uint32_t unheard = store->unheard;
    const uint32_t reach = store->reach;
    const bool fast = now_ns < store->fast_until_ns || unheard == store->known.coordinator;
    const bool polls = !store->stopping && (store->poll_now || now_ns >= store->poll_ns);
    const int64_t revision = store->change_revision;
    const bool serves = store->served < store->asked;
    char *change = store->change;
    struct request *request = &store->requests[store->served % REQUESTS_MAX];

    if (now_ns < renew_ns && !polls && change == NULL && !serves) {
        const uint64_t until_ns = renew_ns < store->poll_ns ? renew_ns : store->poll_ns;
        (void)uv_cond_timedwait(&store->wake, &store->mutex, until_ns - now_ns);
        return;
    }
    store->poll_now = false;
    store->change = NULL;
    uv_mutex_unlock(&store->mutex);
    if (polls) {
        (void)keep_lease(store);
        poll_keys(store, unheard, reach, fast);
    }
    if (change != NULL && keep_lease(store)) {
        write_members(store, change, revision);
    }
    free(change);
    const bool kept = keep_lease(store);
    if (serves) {
        request->done = kept && serve(store, request);
    }
    uv_mutex_lock(&store->mutex);
    store->served += serves;
    store->view = store->known;
    (void)uv_async_send(&store->async);
}

static void run(void *ctx)
{
    struct store *store = ctx;

    uv_mutex_lock(&store->mutex);
    while (!store->stopping || (store->served < store->asked && loop_now_ns() < store->stop_ns)) {
        work(store);
    }
    uv_mutex_unlock(&store->mutex);
    for (uint32_t i = 0; store->lease != 0 && i < store->config->etcd_url_count; i++) {
        json_t *answer = call_lease(store, "lease/revoke", store->lease);
        store->lease = answer != NULL ? 0 : store->lease;
        json_decref(answer);
    }
}

/* ---- the loop's side ---- */

static void on_async(uv_async_t *async)
{
    struct store *store = async->data;

    if (store->stopping) {
        return;
    }
    uv_mutex_lock(&store->mutex);
    const struct store_view view = store->view;
    const uint64_t served = store->served;
    const int64_t revision = store->members_revision;
    char *members = store->members;
    store->members = NULL;
    uv_mutex_unlock(&store->mutex);
    const uint64_t first = store->refused_first;
    const uint64_t last = store->refused_last;
    store->refused_first = 0;

    store->ops.on_view(store->ctx, &view);
    for (; store->answered < served; store->answered++) {
        const struct request *request = &store->requests[store->answered % REQUESTS_MAX];
        store->ops.on_record(store->ctx, request->number, request->done ? &request->record : NULL);
    }
    for (uint64_t number = first; first != 0 && number <= last; number++) {
        store->ops.on_record(store->ctx, number, NULL);
    }
    if (members != NULL) {
        store->ops.on_members(store->ctx, members, revision);
    }
    free(members);
}

struct store *store_open(uv_loop_t *loop, const struct config *config, const struct store_ops *ops,
                         void *ctx)
{
    struct store *store = calloc(1, sizeof(*store));

    if (store == NULL) {
        return NULL;
    }
    store->config = config;
    store->ops = *ops;
    store->ctx = ctx;
    store->async.data = store;
    store->known.coordinator = store->view.coordinator = config->coordinator;
    store->members_seen = store->takeover_seen = -1;
    store->probe_ns = loop_now_ns() + PROBE_NS;
    store->unheard = MEMBERS_NONE;
    store->fast_until_ns = loop_now_ns() + FAST_FOR_NS;
    if (gateway_open(&store->gateway, config) < 0 || uv_mutex_init(&store->mutex) != 0 ||
        uv_cond_init(&store->wake) != 0 || uv_async_init(loop, &store->async, on_async) != 0 ||
        uv_thread_create(&store->thread, run, store) != 0) {
        free(store); /* the process exits */
        return NULL;
    }
    return store;
}

static void unlock_and_wake(struct store *store)
{
    uv_cond_signal(&store->wake);
    uv_mutex_unlock(&store->mutex);
}

void store_request(struct store *store, const struct action *action, int64_t members_revision)
{
    if (store->refused_first != 0 || store->asked - store->answered == REQUESTS_MAX) {
        store->refused_last = action->store.request;
        store->refused_first =
            store->refused_first != 0 ? store->refused_first : store->refused_last;
        (void)uv_async_send(&store->async);
        return;
    }
    uv_mutex_lock(&store->mutex);
    store->requests[store->asked++ % REQUESTS_MAX] =
        (struct request){.op = action->store.op,
                         .number = action->store.request,
                         .term = action->store.term,
                         .members_revision = members_revision,
                         .record = *action->store.record};
    unlock_and_wake(store);
}

void store_write_members(struct store *store, char *text, int64_t revision)
{
    uv_mutex_lock(&store->mutex);
    free(store->change);
    store->change = text;
    store->change_revision = revision;
    unlock_and_wake(store);
}

void store_set_heard(struct store *store, uint32_t coordinator, bool heard)
{
    uv_mutex_lock(&store->mutex);
    store->unheard = heard ? MEMBERS_NONE : coordinator;
    store->fast_until_ns = loop_now_ns() + FAST_FOR_NS;
    store->poll_now = true;
    unlock_and_wake(store);
}

void store_set_reach(struct store *store, uint32_t nodes)
{
    uv_mutex_lock(&store->mutex);
    store->reach = nodes;
    uv_mutex_unlock(&store->mutex);
}

void store_stop(struct store *store)
{
    if (store != NULL) {
        uv_mutex_lock(&store->mutex);
        store->stopping = true;
        store->stop_ns = loop_now_ns() + STOP_NS;
        unlock_and_wake(store);
    }
}

static void on_closed(uv_handle_t *handle)
{
    free(handle->data);
}

void store_free(struct store *store)
{
    if (store == NULL) {
        return;
    }
    (void)uv_thread_join(&store->thread);
    gateway_close(&store->gateway);
    uv_cond_destroy(&store->wake);
    uv_mutex_destroy(&store->mutex);
    free(store->members);
    free(store->change);
    uv_close((uv_handle_t *)&store->async, on_closed);
}
