/*
 * The driver: turns what ports, lanes, bulk and timers report into events, feeds them to the engine
 * one by one, and performs the actions that come back. It holds no policy: every decision is the
 * engine's.
 *
 * Events that come while actions are being performed are queued, so that the engine is never
 * entered twice and no port is called back inside its own call.
 */
#ifndef SEQSYNC_IO_DRIVER_H
#define SEQSYNC_IO_DRIVER_H

#include "daemon/host/config.h"
#include "daemon/net/zmq/endpoint.h"
#include "daemon/runtime/lanes.h"

#include <stdbool.h>
#include <stdint.h>
#include <uv.h>

struct driver;

struct driver_health {
    struct lane_health lanes[LANE_LISTS_N];
    uint32_t workers;
    uint32_t jobs;
    uint32_t peers_up;
    uint32_t peers;
};

/* Checks the secret key against the member list. Negative errno with the reason in @ret_text. */
int driver_check_keys(const struct config *config, char *ret_text, size_t size);

/* Likewise for libcurl and the files of [cluster]; does not contact etcd. */
int driver_check_etcd(const struct config *config, char *ret_text, size_t size);

enum { DRIVER_FOREIGN_ADDRESS = 1 };

/*
 * Checks this node's endpoints, and returns the control addresses to listen on; a node without
 * peers has none. Looks names up, which may block. Returns 0, DRIVER_FOREIGN_ADDRESS if this
 * machine has none of the addresses, or a negative errno; the reason is in @ret_text[size].
 */
int driver_check_endpoints(const struct config *config, struct endpoint_list *ret_listen,
                           char *ret_text, size_t size);

/*
 * With [cluster] etcd: takes the members and the coordinator of @config from etcd.
 * Blocks. -EAGAIN if a later try may succeed; the reason is in @ret_text[size].
 */
int driver_join(struct config *config, char *ret_text, size_t size);

/*
 * Checks the same, then opens lanes, bulk, ports; after success workers and peers are served as the
 * loop runs. @config and @zmq are borrowed for the driver's life; @listen_fd (a listening worker
 * socket, or -1) is taken. Negative errno with the reason in
 * @ret_text[text_size]; the process can then only exit.
 */
int driver_new(uv_loop_t *loop, void *zmq, const struct config *config, int listen_fd,
               struct driver **ret, char *ret_text, size_t text_size);

/* Required with etcd. @on_restart comes when a new member list is due, and calls driver_close(). */
void driver_on_restart(struct driver *driver, void (*on_restart)(void *ctx), void *ctx);

/* This daemon wants to stop; see core/state/drain.h. Returns the longest that this can take. */
uint64_t driver_drain_begin(struct driver *driver);

/* Ends the wait for the jobs that have been asked so far. */
void driver_drain_force(struct driver *driver);

/* The name of the job that the drain waits for, or NULL. Valid until the loop's next turn. */
const char *driver_awaited_job(struct driver *driver);

/* Has the jobs pause. Call it repeatedly, and driver_close() as soon as it returns true. */
bool driver_drain(struct driver *driver);

/*
 * Orderly shutdown: jobs end with SHUTDOWN, workers and peers are told, all sockets close.
 * @on_closed comes when that is done; what is in flight then is only what libzmq holds: call
 * zmq_ctx_term(), then driver_free().
 */
void driver_close(struct driver *driver, void (*on_closed)(void *ctx), void *ctx);

/* After driver_close() has completed and zmq_ctx_term() returned. The last handles close in the
 * next loop turn. NULL is fine. */
void driver_free(struct driver *driver);

void driver_health(const struct driver *driver, struct driver_health *ret);

#endif
