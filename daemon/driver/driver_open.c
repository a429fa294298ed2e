/* Opening the driver's parts, and freeing it. */
#include "daemon/base/err.h"
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/driver_private.h"
#include "daemon/host/config_key.h"
#include "daemon/host/config_value.h"
#include "daemon/host/log.h"
#include "daemon/host/tcp.h"
#include "daemon/net/zmq/endpoint.h"

#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>

/* After an outage of a minute, TCP may not try again before its own timeout. */
#define OUTAGE_NS ((TCP_UNTAKEN_MS + 30000) * LOOP_NS_PER_MS)

/* ---- life ---- */

static int driver_open_engine(struct driver *driver)
{
    const struct config *config = driver->config;
    const bool is_set =
        config->origins[config_key_find("timeouts", "peer-silence")].source != CONFIG_BUILT_IN;
    const struct engine_config engine = {.node = driver->node,
                                         .node_count = driver->node_count,
                                         .node_names = driver->names,
                                         .join_timeout_ns = config->join_ns,
                                         .step_timeout_ns = config->step_ns,
                                         .job_timeout_max_ns = config->job_max_ns,
                                         .peer_silence_ns = config->peer_silence_ns,
                                         .outage_ns = is_set ? 0 : OUTAGE_NS,
                                         .ping_interval_ns = config->ping_ns,
                                         .regroup_ns = config->regroup_ns,
                                         .incarnation = driver->incarnation,
                                         .has_store = config->etcd_url_count > 0,
                                         .conductor = config->coordinator,
                                         .direct_nodes = (uint32_t)config->direct_nodes,
                                         .bulk_stripes = (uint32_t)config->bulk_stripes};
    int r = engine_new(&engine, driver_now(driver), &driver->engine);

    if (r < 0) {
        return err_trace(r);
    }
    control_log_init(&driver->log, driver->node, driver->node_count, &driver_log_ops, driver);
    control_log_follow(&driver->log, engine.conductor);
    quota_init(&driver->quota, config->arena_limit_bytes, config->arena_user_limit_bytes);
    r = lanes_new(driver->loop, (uint32_t)config->lane_count, &driver->lanes);
    if (r < 0) {
        return err_trace(r);
    }
    driver->host = (struct job_host){.lanes = driver->lanes,
                                     .quota = &driver->quota,
                                     .ops = driver_job_ops,
                                     .ctx = driver,
                                     .node = driver->node};
    return 0;
}

/*
 * A name may stand for several addresses, in another order whenever it is looked up. Others look
 * for bulk data at the address where they reach the control socket, so all sockets use one lookup.
 */
static int driver_find_self(struct driver *driver, char *ret_text, size_t size)
{
    int r = driver_check_endpoints(driver->config, &driver->listen, ret_text, size);

    if (r != 0) {
        return err_trace(r == DRIVER_FOREIGN_ADDRESS ? -EADDRNOTAVAIL : r);
    }
    if (driver->node_count == 1) {
        return 0; /* alone: it has none */
    }
    for (unsigned i = 0; i < driver->listen.count; i++) {
        log_msg(LOG_LEVEL_INFO, "listening for peers on %s", driver->listen.addresses[i].text);
    }
    (void)config_value_endpoint(driver->listen.addresses[0].text, driver->bulk_endpoint);
    driver->endpoints[driver->node] = driver->listen.addresses[0].text;
    driver->bulk_endpoints[driver->node] = driver->bulk_endpoint;
    return 0;
}

static int driver_open_curve(struct driver *driver, void *zmq, char *ret_text, size_t size)
{
    const struct config *config = driver->config;
    if (driver->node_count == 1) {
        return 0; /* alone: as driver_check_keys() has it */
    }
    if (config->secret_key_file[0] != '\0') {
        driver->handshakes = handshakes_new(driver->loop, zmq);
        if (driver->handshakes == NULL) {
            return err_origin(-ENOMEM);
        }
    }
    for (uint32_t i = 0; i < driver->node_count; i++) {
        driver->public_keys[i] = config->members[i].public_key;
        handshakes_expect(driver->handshakes, config->members[i].endpoint);
    }
    const struct curve_config curve = {.zmq = zmq,
                                       .secret_key_file = config->secret_key_file,
                                       .node = driver->node,
                                       .node_count = driver->node_count,
                                       .names = driver->names,
                                       .public_keys = driver->public_keys,
                                       .handshakes = driver->handshakes};
    return err_trace(curve_open(&curve, &driver->curve, ret_text, size));
}

static int driver_open_bulk(struct driver *driver, void *zmq, char *ret_text, size_t size)
{
    const struct bulk_config bulk = {.loop = driver->loop,
                                     .zmq = zmq,
                                     .curve = driver->curve,
                                     .allow_plaintext = driver->config->allow_plaintext,
                                     .node = driver->node,
                                     .node_count = driver->node_count,
                                     .incarnation = driver->incarnation,
                                     .names = driver->names,
                                     .endpoints = driver->bulk_endpoints,
                                     .listen = &driver->listen,
                                     .stripes = (uint32_t)driver->config->bulk_stripes,
                                     .heartbeats = true,
                                     .ops = driver_bulk_ops,
                                     .ctx = driver};
    const int r = bulk_open(&bulk, &driver->bulk, ret_text, size);

    driver->host.bulk = driver->bulk;
    return err_trace(r);
}

static int driver_open_peers(struct driver *driver, void *zmq, char *ret_text, size_t size)
{
    const struct config *config = driver->config;
    const struct peer_port_config peers = {
        .loop = driver->loop,
        .zmq = zmq,
        .curve = driver->curve,
        .allow_plaintext = config->allow_plaintext,
        .node = driver->node,
        .node_count = driver->node_count,
        .names = driver->names,
        .endpoints = driver->endpoints,
        .bulk_endpoint = config->members[driver->node].bulk_endpoint,
        .listen = &driver->listen,
        .incarnation = driver->incarnation,
        .cluster_digest = driver->cluster_digest,
        .handshake_ms = (uint32_t)(config->handshake_ns / LOOP_NS_PER_MS),
        .ops = driver_peer_ops,
        .ctx = driver};
    return err_trace(peer_port_open(&peers, &driver->peer_port, ret_text, size));
}

static int driver_open_workers(struct driver *driver, int listen_fd, char *ret_text, size_t size)
{
    const struct config *config = driver->config;
    const struct worker_port_config workers = {
        .loop = driver->loop,
        .path = config->worker_socket,
        .listen_fd = listen_fd,
        .workers_max = (uint32_t)config->workers_max,
        .workers_per_user_max = (uint32_t)config->workers_per_user_max,
        .handshake_ms = (uint32_t)(config->handshake_ns / LOOP_NS_PER_MS),
        .users = config->worker_users,
        .user_count = config->worker_user_count,
        .has_group = config->has_worker_group,
        .group = config->worker_group,
        .node_name = driver->names[driver->node],
        .ops = driver_worker_ops,
        .ctx = driver};
    return err_trace(worker_port_open(&workers, &driver->worker_port, ret_text, size));
}

static int driver_open_admin(struct driver *driver, void *zmq, char *ret_text, size_t size)
{
    const struct config *config = driver->config;
    const struct admin_port_config admin = {.loop = driver->loop,
                                            .zmq = zmq,
                                            .endpoint = config->admin_endpoint,
                                            .has_group = config->has_admin_group,
                                            .group = config->admin_group,
                                            .ops = driver_admin_ops,
                                            .ctx = driver};
    return err_trace(admin_port_open(&admin, &driver->admin_port, ret_text, size));
}

/* Open to the users who may start workers. Without it they only lack seqctl, so the daemon starts
 * even if the longer path does not fit a socket's address. */
static void driver_open_users(struct driver *driver, void *zmq)
{
    const struct config *config = driver->config;
    char endpoint[CONFIG_TEXT_MAX + sizeof(WIRE_ADMIN_USER_SUFFIX)];
    char why[MESSAGE_TEXT_MAX];

    if (strncmp(config->admin_endpoint, "ipc://", 6) != 0 ||
        (!config->has_worker_group && config->worker_user_count == 0)) {
        return;
    }
    snprintf(endpoint, sizeof(endpoint), "%s" WIRE_ADMIN_USER_SUFFIX, config->admin_endpoint);
    const struct admin_port_config users = {.loop = driver->loop,
                                            .zmq = zmq,
                                            .endpoint = endpoint,
                                            .for_all = config->worker_user_count > 0,
                                            .has_group = config->worker_user_count == 0,
                                            .group = config->worker_group,
                                            .ops = driver_user_ops,
                                            .ctx = driver};
    if (admin_port_open(&users, &driver->user_port, why, sizeof(why)) < 0) {
        log_msg(LOG_LEVEL_WARNING, "users outside the admin group cannot list their jobs: %s", why);
    }
}

static uint64_t random_incarnation(void)
{
    uint64_t number = 0;

    while (number == 0) {
        if (getrandom(&number, sizeof(number), 0) != (ssize_t)sizeof(number)) {
            number = uv_hrtime() ^ (uint64_t)getpid() << 32;
        }
    }
    return number;
}

/* An unknown key got in, or nobody knows: CURVE may protect nothing any more, and going on would be
 * worse than stopping. */
static void driver_on_curve_open(void *ctx, int r)
{
    (void)ctx;
    log_msg(LOG_LEVEL_ERROR, "the check of keys: %s; stopping at once", curve_verdict_text(r));
    _exit(EXIT_FAILURE);
}

int driver_new(uv_loop_t *loop, void *zmq, const struct config *config, int listen_fd,
               struct driver **ret, char *ret_text, size_t text_size)
{
    struct driver *driver;
    int r = driver_check_keys(config, ret_text, text_size);

    if (r < 0) {
        return err_trace(r);
    }
    driver = calloc(1, sizeof(*driver));
    snprintf(ret_text, text_size, "out of memory");
    if (driver == NULL) {
        return err_origin(-ENOMEM);
    }
    driver->loop = loop;
    driver->config = config;
    driver->started_ns = uv_hrtime();
    driver->incarnation = random_incarnation();
    driver->node = config->node;
    driver->node_count = config->member_count;
    for (uint32_t i = 0; i < driver->node_count; i++) {
        driver->names[i] = config->members[i].name;
        driver->endpoints[i] = config->members[i].endpoint;
        driver->bulk_endpoints[i] = config->members[i].bulk_endpoint;
    }
    driver->cluster_digest = peer_port_digest(driver->node_count, driver->names, driver->endpoints,
                                              driver->bulk_endpoints);
    uv_timer_init(loop, &driver->timer);
    driver->timer.data = driver;
    driver->timer_open = true;
    notes_open(driver);
    *ret = driver;
    r = driver_open_engine(driver);
    r = r < 0 ? r : driver_find_self(driver, ret_text, text_size);
    r = r < 0 ? r : driver_open_curve(driver, zmq, ret_text, text_size);
    r = r < 0 ? r : driver_open_bulk(driver, zmq, ret_text, text_size);
    r = r < 0 ? r : driver_open_peers(driver, zmq, ret_text, text_size);
    r = r < 0 ? r : driver_open_admin(driver, zmq, ret_text, text_size);
    r = r < 0 ? r : driver_open_metrics(driver, ret_text, text_size);
    r = r < 0 ? r : driver_open_workers(driver, listen_fd, ret_text, text_size);
    /* Last: it revokes this node's earlier lease, and a second daemon has failed by now. */
    r = r < 0 ? r : driver_open_store(driver, ret_text, text_size);
    if (r == 0 && driver->curve != NULL) {
        r = curve_watch_start(driver->curve, loop,
                              (uint32_t)(config->curve_check_ns / LOOP_NS_PER_MS),
                              driver_on_curve_open, driver);
    }
    if (r == 0) {
        driver_open_users(driver, zmq);
        driver_finished_load(driver);
        driver_arm_timer(driver);
    }
    return err_trace(r);
}

/* ---- the end ---- */

static void driver_on_timer_closed(uv_handle_t *handle)
{
    free(handle->data);
}

void driver_free(struct driver *driver)
{
    if (driver == NULL) {
        return;
    }
    /* Sums, plans and sends in flight give their memory back here; on_gone frees the jobs. */
    lanes_close(driver->lanes);
    store_free(driver->store.client);
    driver->store.client = NULL;
    free(driver->store.stored);
    bulk_free(driver->bulk);
    handshakes_free(driver->handshakes);
    driver_worker_close(driver);
    engine_free(driver->engine);
    driver_admin_close(driver);
    quota_deinit(&driver->quota); /* whatever a worker was lent has been given back */
    uv_close((uv_handle_t *)&driver->timer, driver_on_timer_closed);
}

void driver_health(const struct driver *driver, struct driver_health *ret)
{
    struct peer_view peer;

    *ret = (struct driver_health){.workers = driver->worker_count, .peers = driver->node_count - 1};
    for (int list = 0; list < LANE_LISTS_N; list++) {
        ret->lanes[list] = lanes_health(driver->lanes, (enum lane_list)list);
    }
    for (size_t i = 0; i < sizeof(driver->jobs) / sizeof(driver->jobs[0]); i++) {
        ret->jobs += driver->jobs[i] != NULL && !driver->jobs[i]->ending;
    }
    for (uint32_t node = 0; node < driver->node_count; node++) {
        if (node != driver->node) {
            engine_peer(driver->engine, node, &peer);
            ret->peers_up += peer.up;
        }
    }
}
