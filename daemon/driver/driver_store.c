/* Connects etcd to the engine, and decides when a new member list takes effect. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/answer.h"
#include "daemon/host/log.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#define CONNECT_NS (1000 * LOOP_NS_PER_MS) /* for the coordinator to be heard after our start */

int driver_join(struct config *config, char *ret_text, size_t size)
{
    char why[STORE_WHY_MAX] = "";
    const int r = config->etcd_url_count > 0 ? store_join(config, why) : 0;

    (void)snprintf(ret_text, size, "%s", why);
    return r;
}

int driver_check_etcd(const struct config *config, char *ret_text, size_t size)
{
    struct gateway gateway = {0};
    const int r = config->etcd_url_count > 0 ? gateway_open(&gateway, config) : 0;

    (void)snprintf(ret_text, size, "%s", gateway.why);
    gateway_close(&gateway);
    return r;
}

bool driver_check_members(struct config *config, const char *text, char *ret_why, size_t size)
{
    struct endpoint_list listen;

    return members_parse(config, text, ret_why, size) &&
           (config->node == MEMBERS_NONE ||
            (driver_check_keys(config, ret_why, size) == 0 &&
             driver_check_endpoints(config, &listen, ret_why, size) == 0));
}

/* Whether a seat of @record is on a node of the member list in etcd. */
static bool has_staying_seat(const struct driver *driver, const struct job_record *record)
{
    const struct config *running = driver->config;
    bool found = false;

    for (uint32_t seat = 0; seat < record->seat_count && !found; seat++) {
        const uint32_t node = record->nodes[seat];
        found = node < running->member_count &&
                members_find(driver->store.stored, running->members[node].name) != MEMBERS_NONE;
    }
    return found;
}

void driver_store_request(struct driver *driver, const struct action *action)
{
    struct action request = *action;

    /* Daemons restart one by one for a new list. A generation that formed meanwhile on removed
     * nodes alone could never be continued. Without a term, the write fails and is tried again. */
    if (action->store.op == STORE_WRITE && !has_staying_seat(driver, action->store.record)) {
        request.store.term = 0;
    }
    store_request(driver->store.client, &request, driver->store.revision);
}

void driver_store_watch(struct driver *driver)
{
    struct driver_store *state = &driver->store;
    const uint32_t node = driver->log.conductor;
    struct peer_view peer = {.up = true};

    if (state->client == NULL) {
        return;
    }
    if (!driver_conducts(driver)) {
        engine_peer(driver->engine, node, &peer);
    }
    state->connected |= peer.up;
    /* Another coordinator would end the jobs that wait for this one. */
    const bool heard = peer.up || peer.awaited ||
                       (!state->connected && driver_now(driver) - driver->started_ns < CONNECT_NS);
    const uint32_t unheard = heard ? MEMBERS_NONE : node;
    if (unheard != state->unheard) {
        state->unheard = unheard;
        store_set_heard(state->client, node, heard);
    }
}

/* Whether a restart would end a job that cannot re-form. */
static bool has_fixed_job(const struct driver *driver)
{
    struct job_view views[ANSWER_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);
    bool found = false;

    for (uint32_t i = 0; i < count; i++) {
        found |= views[i].min_ranks == 0 &&
                 (views[i].state == JOB_RUNNING || views[i].state == JOB_FORMING);
    }
    for (uint32_t i = 0; i < DRIVER_WORKERS_MAX; i++) {
        const struct driver_worker *worker = &driver->workers[i];
        found |= worker->used && !worker->elastic && !worker->failed;
    }
    return found;
}

/* The number of nodes that this one hears. A coordinator claims all of them while a job would be
 * lost with it: one that waits for a silent node, or has re-formed without the others. */
static uint32_t find_reach(const struct driver *driver)
{
    struct job_view views[ANSWER_JOBS_MAX];
    struct peer_view peer;
    uint32_t reach = 0;
    bool holds = false;

    for (uint32_t node = 0; node < driver->node_count; node++) {
        engine_peer(driver->engine, node, &peer);
        reach += peer.up;
        holds |= peer.awaited;
    }
    if (!driver_conducts(driver) || reach == driver->node_count) {
        return reach;
    }
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);
    for (uint32_t i = 0; i < count; i++) {
        holds |= views[i].state == JOB_RUNNING && views[i].world_size < views[i].wanted_ranks;
    }
    return holds ? driver->node_count : reach;
}

static void apply_members(struct driver *driver)
{
    struct driver_store *state = &driver->store;

    if (!state->differs || driver->closing) {
        return;
    }
    if (state->forced || !has_fixed_job(driver)) {
        state->on_restart(state->restart_ctx);
    } else if (!state->deferred) {
        state->deferred = true;
        log_msg(LOG_LEVEL_NOTICE, "the new member list waits for jobs that are not elastic");
    }
}

static void on_members(void *ctx, const char *text, int64_t revision)
{
    struct driver *driver = ctx;
    struct driver_store *state = &driver->store;
    const struct config *running = driver->config;
    struct config *stored = state->stored;

    state->revision = revision;
    state->forced = strncmp(text, MEMBERS_FORCE, strlen(MEMBERS_FORCE)) == 0;
    state->deferred = false;
    bool valid = members_parse(stored, text, state->invalid, sizeof(state->invalid));
    state->differs = stored->member_count != running->member_count;
    for (uint32_t i = 0; !state->differs && i < running->member_count; i++) {
        state->differs = !members_equal(&stored->members[i], &running->members[i]);
    }
    if (valid && state->differs) {
        valid = driver_check_members(stored, text, state->invalid, sizeof(state->invalid));
    }
    if (valid) {
        state->invalid[0] = '\0';
    } else {
        gateway_clean(state->invalid);
        log_msg(LOG_LEVEL_WARNING, "ignoring the member list in etcd: %s", state->invalid);
        *stored = *running;
        state->differs = false;
    }
    apply_members(driver);
}

static void on_view(void *ctx, const struct store_view *view)
{
    struct driver *driver = ctx;
    struct driver_store *state = &driver->store;
    const bool changed =
        view->coordinator != state->view.coordinator || view->term != state->view.term;
    const bool restored = view->restores != state->view.restores;

    if (restored) {
        log_msg(LOG_LEVEL_WARNING, "etcd has gone back to an earlier state, as after a restore");
    }
    if (view->full[0] != '\0' && state->view.full[0] == '\0') {
        log_msg(LOG_LEVEL_WARNING, "etcd is full: %s", view->full);
    } else if (view->full[0] == '\0' && state->view.full[0] != '\0') {
        log_msg(LOG_LEVEL_NOTICE, "etcd accepts writes again");
    }
    if (view->outage[0] != '\0' && state->view.outage[0] == '\0') {
        log_msg(LOG_LEVEL_WARNING, "etcd does not answer: %s", view->outage);
    } else if (view->outage[0] == '\0' && state->view.outage[0] != '\0') {
        log_msg(LOG_LEVEL_NOTICE, "etcd answers again");
    }
    if (!view->vacant || !state->view.vacant || state->view.outage[0] != '\0') {
        state->held_ns = driver_now(driver);
    }
    state->view = *view;
    if (changed && view->coordinator == driver->node) {
        log_msg(LOG_LEVEL_INFO, "this node holds the coordinator's lease, term %llu",
                (unsigned long long)view->term);
    }
    if (changed || restored) {
        driver_follow(driver, view->coordinator, view->term, restored);
    }
    store_set_reach(state->client, find_reach(driver));
    driver_store_watch(driver);
    if (view->outage[0] == '\0') { /* no daemon could start again without etcd */
        apply_members(driver);
    }
}

static void on_record(void *ctx, uint64_t request, const struct job_record *record)
{
    struct driver *driver = ctx;

    driver_feed(driver, &(struct event){.kind = EVENT_STORED,
                                        .now_ns = driver_now(driver),
                                        .stored = {.request = request, .record = record}});
}

int driver_open_store(struct driver *driver, char *ret_text, size_t size)
{
    static const struct store_ops ops = {on_view, on_members, on_record};
    struct driver_store *state = &driver->store;

    if (driver->config->etcd_url_count == 0) {
        return 0;
    }
    state->view.coordinator = driver->config->coordinator;
    state->unheard = MEMBERS_NONE;
    state->stored = malloc(sizeof(*state->stored));
    if (state->stored != NULL) {
        *state->stored = *driver->config;
        state->client = store_open(driver->loop, driver->config, &ops, driver);
    }
    (void)snprintf(ret_text, size, "cannot start the etcd client");
    return state->client != NULL ? 0 : -ENOMEM;
}

void driver_on_restart(struct driver *driver, void (*on_restart)(void *ctx), void *ctx)
{
    driver->store.on_restart = on_restart;
    driver->store.restart_ctx = ctx;
}
