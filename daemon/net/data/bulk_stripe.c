/*
 * A stripe's thread: receives what has come, acknowledges it, sends again what is due, and then new
 * frames while peers have credit. Acknowledgements have a connection of their own: behind frames
 * they would hold up the other side by as long as those take, and both sides are full most of the
 * time. For the same reason libzmq is given few frames at a time.
 *
 * ZMQ_FD says "something changed" once, and any zmq call on the socket may consume that; so a
 * socket is asked for ZMQ_EVENTS, which is a system call or two, after its fd spoke and after each
 * call, and the thread sleeps only after a round without progress. The sleep is epoll's: zmq_poll()
 * with many items is not safe in libzmq 4.3.4. It ends after a while also if an edge was missed;
 * such rescues are counted, as zsock.h has them.
 *
 * Failure modes: a peer that does not read gives no more credit, its sends wait, the others go on.
 * A peer that is gone has no pipe (ZMQ_IMMEDIATE): likewise, until bulk_peer() says that it is
 * lost.
 */
#include "daemon/base/err.h"
#include "daemon/net/data/bulk_private.h"
#include "daemon/net/zmq/zsock.h"

#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <unistd.h>
#include <zmq.h>

#define RENEW_NS (2 * (BULK_CONNECT_MS + 500) * LOOP_NS_PER_MS) /* see peer_renew() */
#define EARLY_RENEW_NS (1000 * LOOP_NS_PER_MS)
#define EARLY_RENEWALS 3
#define SLEEP_MS_OVERDUE 20

void stripe_wake(struct stripe *stripe)
{
    const uint64_t one = 1;
    /* The counter of an eventfd cannot overflow here, and any other failure would only delay. */
    (void)!write(stripe->wake, &one, sizeof(one));
}

static int socket_events(void *socket)
{
    int events = 0;
    size_t size = sizeof(events);

    return zmq_getsockopt(socket, ZMQ_EVENTS, &events, &size) == 0 ? events : 0;
}

/* ---- the thread ---- */

/* By sockets of its own: one that is disconnected and connected anew takes messages for the old
 * connection until libzmq's threads have ended that. */
static void peer_restart(struct stripe *stripe, uint32_t node, uint32_t epoch)
{
    struct stripe_peer *peer = &stripe->peers[node];

    peer->epoch = epoch;
    peer->acknowledge = false;
    peer->whole_ns = loop_now_ns();
    window_restart(&peer->window, bulk_send_unref);
    stripe_meter_take(stripe, node, 0, 0, 0);
    stripe_disconnect(peer);
    (void)stripe_connect(stripe, node); /* without descriptors, say, the next round tries again */
}

static bool send_is_cancelled(const struct bulk_send *send)
{
    return atomic_load(&send->cancelled);
}

/* Lets go of the memory of sends that were cancelled since the last time. */
static void stripe_void(struct stripe *stripe)
{
    const uint32_t cancels = atomic_load(&stripe->bulk->cancels);

    if (cancels == stripe->cancels) {
        return;
    }
    stripe->cancels = cancels;
    for (uint32_t node = 0; node < stripe->bulk->config.node_count; node++) {
        if (node != stripe->bulk->config.node) {
            window_void(&stripe->peers[node].window, send_is_cancelled, bulk_send_unref);
        }
    }
}

/* Its limit is never reached, so a socket that takes nothing has no connection. True if it has a
 * new one. */
static bool pipe_is_new(void *socket, bool *has_pipe)
{
    const bool had_pipe = *has_pipe;

    *has_pipe = (socket_events(socket) & ZMQ_POLLOUT) != 0;
    return *has_pipe && !had_pipe;
}

static void peer_look(struct stripe *stripe, uint32_t node)
{
    struct stripe_peer *peer = &stripe->peers[node];
    const bool had_pipe = peer->has_pipe, had_back = peer->has_back;

    if (pipe_is_new(peer->push, &peer->has_pipe)) {
        window_reconnected(&peer->window);
    }
    if (pipe_is_new(peer->back, &peer->has_back)) {
        /* The last one may have been lost with the connection before. */
        peer->acknowledge |= peer->inbound.sender != 0;
    }
    peer->changed = false;
    /* With keys, a connection that has ended is replaced by a new socket. */
    if (stripe->bulk->keys != NULL && had_pipe && !peer->has_pipe) {
        (void)stripe_renew(stripe, node, &peer->push);
    }
    if (stripe->bulk->keys != NULL && had_back && !peer->has_back) {
        (void)stripe_renew(stripe, node, &peer->back);
    }
}

/*
 * libzmq connects again by itself, but not to a peer that broke the protocol: so it takes a
 * handshake that came damaged, or was another's whose port it was for a while. And where the length
 * of a message came damaged, the other side may wait for the rest of it for ever.
 */
static void peer_renew(struct stripe *stripe, uint32_t node, uint64_t now_ns)
{
    struct stripe_peer *peer = &stripe->peers[node];
    const bool is_up = atomic_load(&stripe->bulk->peers[node].incarnation) != 0;

    if (!is_up || (peer->has_pipe && peer->has_back)) {
        peer->whole_ns = now_ns;
        peer->renewals = 0;
    }
    if (window_under_way(&peer->window) == 0 || peer->taken != peer->window.base) {
        peer->taken = peer->window.base;
        peer->taken_ns = now_ns;
    }
    /* With keys, a handshake that broke off has used up its password: try again sooner. */
    const bool is_early = stripe->bulk->keys != NULL && peer->renewals < EARLY_RENEWALS;
    const bool broken =
        now_ns >= peer->whole_ns + (is_early ? EARLY_RENEW_NS << peer->renewals : RENEW_NS);
    if ((broken && !peer->has_pipe) || now_ns >= peer->taken_ns + BULK_UNTAKEN_NS) {
        peer->taken_ns = now_ns;
        (void)stripe_renew(stripe, node, &peer->push); /* or the next time */
    }
    if (broken && !peer->has_back) {
        (void)stripe_renew(stripe, node, &peer->back);
    }
    if (broken) {
        peer->renewals++;
        peer->whole_ns = now_ns;
    }
}

/* A connection keeps its send buffer, so it is replaced at a time when no frame would be lost. */
static void peer_follow_distance(struct stripe *stripe, uint32_t node, uint64_t now_ns)
{
    struct stripe_peer *peer = &stripe->peers[node];
    /* On a Unix socket, only a busy machine makes a round trip long. */
    const bool is_distant = atomic_load(&stripe->bulk->peers[node].is_distant) &&
                            strncmp(peer->endpoint, "ipc://", 6) != 0;

    if (peer->is_distant == is_distant || window_under_way(&peer->window) > 0) {
        return;
    }
    peer->is_distant = is_distant;
    peer->whole_ns = now_ns;
    if (stripe_renew(stripe, node, &peer->push) < 0) {
        peer->is_distant = !is_distant; /* The next round tries again. */
    }
}

static bool stripe_serve(struct stripe *stripe, uint32_t node, uint64_t now_ns)
{
    struct stripe_peer *peer = &stripe->peers[node];
    const uint32_t epoch = bulk_queue_epoch(&stripe->bulk->peers[node].queue);

    if (epoch != peer->epoch || (peer->push == NULL && peer->endpoint[0] != '\0')) {
        peer_restart(stripe, node, epoch);
    }
    struct data_keys *keys = stripe->bulk->keys;
    for (int role = 0; role < DATA_ROLES_N && keys != NULL; role++) {
        record_expire(&peer->opening[role], data_keys_version(keys, node, DATA_INBOUND));
    }
    if (keys != NULL && peer->secret_version != data_keys_version(keys, node, DATA_OUTBOUND)) {
        peer->whole_ns = now_ns;
        stripe_disconnect(peer);
        (void)stripe_connect(stripe, node);
    }
    if (peer->push == NULL) {
        return false;
    }
    peer_follow_distance(stripe, node, now_ns);
    if (peer->changed) {
        peer_look(stripe, node);
    }
    peer_renew(stripe, node, now_ns);
    stripe_send_heartbeat(stripe, node, now_ns);
    const bool progress = stripe_send_acknowledgement(stripe, peer);
    if (!peer->has_pipe) {
        return progress;
    }
    return stripe_send_again(stripe, peer, now_ns) || progress;
}

/* @ns, if that is still to come and before @deadline_ns. */
static uint64_t sooner_ns(uint64_t deadline_ns, uint64_t ns, uint64_t now_ns)
{
    return ns > now_ns && ns < deadline_ns ? ns : deadline_ns;
}

static int sleep_ms(const struct stripe *stripe, uint64_t now_ns)
{
    /* What is overdue waits for libzmq to let go of it, or for a connection. */
    const uint64_t overdue_ns = now_ns + SLEEP_MS_OVERDUE * LOOP_NS_PER_MS;
    uint64_t deadline_ns = now_ns + BULK_SLEEP_MS_MAX * LOOP_NS_PER_MS;

    for (uint32_t node = 0; node < stripe->bulk->config.node_count; node++) {
        const struct stripe_peer *peer = &stripe->peers[node];
        const uint64_t ns = window_deadline_ns(&peer->window, now_ns);
        deadline_ns = sooner_ns(deadline_ns, ns > overdue_ns ? ns : overdue_ns, now_ns);
        deadline_ns = sooner_ns(deadline_ns, inbound_deadline_ns(&peer->inbound), now_ns);
    }
    if (stripe->burst_frames > 0) {
        deadline_ns = sooner_ns(deadline_ns, stripe->burst_ns + BULK_BURST_URGENT_NS, now_ns);
        deadline_ns = sooner_ns(deadline_ns, stripe->burst_ns + BULK_BURST_NS, now_ns);
    }
    return (int)((deadline_ns - now_ns) / LOOP_NS_PER_MS) + 1;
}

/* After a sleep that nothing has ended: what a socket had all the while was missed, and only the
 * thread's deadline has saved it. */
static void stripe_count_rescues(struct stripe *stripe)
{
    uint32_t rescues = zsock_is_silent_about(stripe->pull, ZMQ_POLLIN) ? 1 : 0;

    for (uint32_t node = 0; node < stripe->bulk->config.node_count; node++) {
        struct stripe_peer *peer = &stripe->peers[node];
        if (peer->push == NULL || (peer->has_pipe && peer->has_back)) {
            continue;
        }
        rescues += !peer->has_pipe && zsock_is_silent_about(peer->push, ZMQ_POLLOUT) ? 1 : 0;
        rescues += !peer->has_back && zsock_is_silent_about(peer->back, ZMQ_POLLOUT) ? 1 : 0;
        peer->changed = true; /* the question may have taken the signal off the fd */
    }
    atomic_fetch_add(&stripe->bulk->rescues, rescues);
}

/* Notes which connections have something to tell, and lets the thread sleep for @ms at most until
 * there is something to do. */
static void stripe_wait(struct stripe *stripe, int ms)
{
    struct epoll_event events[16]; /* what does not fit comes the next time */
    const int count = epoll_wait(stripe->poll, events, 16, ms);

    for (int i = 0; i < count; i++) {
        if (events[i].data.u32 != STRIPE_WATCH_OTHER) {
            stripe->peers[events[i].data.u32].changed = true;
        }
    }
    if (count == 0 && ms > 0) {
        stripe_count_rescues(stripe);
    }
}

static void *stripe_main(void *arg)
{
    struct stripe *stripe = arg;
    struct bulk *bulk = stripe->bulk;
    char name[16]; /* for top and perf */

    snprintf(name, sizeof(name), "bulk-%u", stripe->index);
    (void)pthread_setname_np(pthread_self(), name);
    while (!atomic_load(&bulk->stopping)) {
        const uint64_t now_ns = loop_now_ns();
        stripe_void(stripe);
        bool progress = stripe_receive(stripe, now_ns);
        for (uint32_t node = 0; node < bulk->config.node_count; node++) {
            if (node != bulk->config.node) {
                progress |= stripe_serve(stripe, node, now_ns);
            }
        }
        progress |= stripe_send_new(stripe, now_ns);
        stripe_wait(stripe, progress ? 0 : sleep_ms(stripe, now_ns));
    }
    for (uint32_t node = 0; node < bulk->config.node_count; node++) {
        if (node != bulk->config.node) {
            window_restart(&stripe->peers[node].window, bulk_send_unref);
        }
    }
    return NULL;
}

/* ---- life ---- */

static int stripe_start(struct stripe *stripe)
{
    sigset_t all, before;

    /* Signals are the loop's. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    const int r = pthread_create(&stripe->thread, NULL, stripe_main, stripe);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    stripe->running = r == 0;
    return r == 0 ? 0 : err_origin(-r);
}

int stripe_open(struct stripe *stripe, struct bulk *bulk, uint32_t index, char *ret_text,
                size_t size)
{
    const struct bulk_config *config = &bulk->config;

    *stripe =
        (struct stripe){.bulk = bulk, .index = index, .wake = -1, .poll = -1, .lock = LOCK_NULL};
    snprintf(ret_text, size, "out of memory or descriptors for the bulk sockets");
    stripe->peers = calloc(config->node_count, sizeof(*stripe->peers));
    stripe->wake = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    stripe->poll = epoll_create1(EPOLL_CLOEXEC);
    if (stripe->peers == NULL || stripe->wake < 0 || stripe->poll < 0) {
        return err_origin(stripe->peers == NULL ? -ENOMEM : -errno);
    }
    /* Each write is an edge, so it need never be read. */
    struct epoll_event event = {.events = EPOLLIN | EPOLLET, .data.u32 = STRIPE_WATCH_OTHER};
    if (epoll_ctl(stripe->poll, EPOLL_CTL_ADD, stripe->wake, &event) != 0) {
        return err_origin(-errno);
    }
    int r = stripe_listen(stripe, ret_text, size);
    for (uint32_t node = 0; node < config->node_count && r == 0; node++) {
        window_init(&stripe->peers[node].window, stripe, config->incarnation, index);
        for (int role = 0; role < DATA_ROLES_N; role++) {
            stripe->peers[node].opening[role].connection =
                (struct data_connection){.stripe = (uint8_t)index, .role = (uint8_t)role};
        }
        if (node != config->node) {
            snprintf(ret_text, size, "cannot make a bulk socket to %s at %s", config->names[node],
                     config->endpoints[node]);
            r = stripe_connect(stripe, node);
        }
    }
    if (r == 0) {
        snprintf(ret_text, size, "cannot start the bulk threads");
        r = stripe_start(stripe);
    }
    return err_trace(r);
}

void stripe_close(struct stripe *stripe)
{
    if (stripe->bulk == NULL) {
        return; /* never opened */
    }
    if (stripe->running) {
        stripe_wake(stripe);
        pthread_join(stripe->thread, NULL);
        stripe->running = false;
    }
    stripe_unlisten(stripe);
    for (uint32_t node = 0; stripe->peers != NULL && node < stripe->bulk->config.node_count;
         node++) {
        stripe_disconnect(&stripe->peers[node]);
        record_deinit(&stripe->peers[node].opening[DATA_FRAMES]);
        record_deinit(&stripe->peers[node].opening[DATA_ACKS]);
    }
}

void stripe_free(struct stripe *stripe)
{
    if (stripe->bulk == NULL) {
        return;
    }
    if (stripe->poll >= 0) {
        close(stripe->poll);
    }
    if (stripe->wake >= 0) {
        close(stripe->wake);
    }
    free(stripe->peers);
    *stripe = (struct stripe){.wake = -1, .poll = -1, .lock = LOCK_NULL};
}
