/*
 * The HTTP endpoint for Prometheus: GET /metrics, served by libmicrohttpd in the loop thread.
 *
 * A client cannot hold up the loop: connections are accepted and served at a fixed rate, each gets
 * one response and has a deadline, and the oldest one is closed when all slots are taken.
 */
#ifndef SEQSYNC_NET_METRICS_PORT_H
#define SEQSYNC_NET_METRICS_PORT_H

#include "daemon/runtime/loop.h"

#include <stdio.h>

#define METRICS_PORT_CONNECTIONS_MAX 16

struct metrics_port;

struct metrics_port_config {
    uv_loop_t *loop;
    const char *listen;   /* HOST:PORT or [IPV6]:PORT; borrowed for the call */
    uint32_t deadline_ms; /* for a connection, from accept to close */
    void (*on_scrape)(void *ctx, FILE *out);
    void *ctx;
};

/*
 * Listens on every address of HOST. 0, or a negative errno with the reason in @ret_text[size].
 * The caller closes *ret in both cases.
 */
int metrics_port_open(const struct metrics_port_config *config, struct metrics_port **ret,
                      char *ret_text, size_t size);

/* Freed in its last close callback. Accepts NULL. */
void metrics_port_close(struct metrics_port *port);

#endif
