#include "daemon/net/metrics/metrics_port.h"

#include "daemon/base/err.h"
#include "daemon/host/descriptor.h"

#ifdef SEQSYNC_WITHOUT_MICROHTTPD

int metrics_port_open(const struct metrics_port_config *config, struct metrics_port **ret,
                      char *ret_text, size_t size)
{
    *ret = NULL;
    (void)snprintf(ret_text, size,
                   "[metrics] listen = %s: seqsync was built without libmicrohttpd; try: install "
                   "libmicrohttpd-dev (apt) or libmicrohttpd-devel (dnf) and build seqsync again",
                   config->listen);
    return err_origin(-EINVAL);
}

void metrics_port_close(struct metrics_port *port)
{
    (void)port;
}

#else

#include <dlfcn.h>
#include <microhttpd.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define LISTENERS_MAX 8
#define TICK_MS 20
#define BACKLOG 64

/* The library is loaded only when the endpoint is on: it links GnuTLS, which would otherwise be in
 * every daemon and add several megabytes to the Python wheel. */
#define HTTP_LIBRARY "libmicrohttpd.so.12"
#define HTTP_FUNCTIONS(X)                                                                          \
    X(start_daemon)                                                                                \
    X(stop_daemon)                                                                                 \
    X(run)                                                                                         \
    X(add_connection)                                                                              \
    X(get_connection_info)                                                                         \
    X(create_response_from_buffer)                                                                 \
    X(add_response_header)                                                                         \
    X(queue_response)                                                                              \
    X(destroy_response)
#define HTTP_DECLARE(name) __typeof__(MHD_##name) *(name);
#define HTTP_LOAD(name) found &= (*(void **)&http.name = dlsym(library, "MHD_" #name)) != NULL;

static struct {
    HTTP_FUNCTIONS(HTTP_DECLARE)
} http;

struct listener {
    uv_poll_t poll;
    int fd;
};

struct connection {
    int fd; /* libmicrohttpd closes it */
    uint64_t deadline_ns;
};

struct metrics_port {
    struct metrics_port_config config;
    struct loop_handles handles;
    uv_timer_t timer;
    struct MHD_Daemon *server;
    struct listener listeners[LISTENERS_MAX];
    uint32_t listener_count;
    struct connection connections[METRICS_PORT_CONNECTIONS_MAX]; /* oldest first */
    uint32_t connection_count;
};

static bool http_load(void)
{
    void *library = dlopen(HTTP_LIBRARY, RTLD_NOW | RTLD_LOCAL);
    bool found = true;

    if (library == NULL) {
        return false;
    }
    HTTP_FUNCTIONS(HTTP_LOAD)
    return found;
}

static unsigned write_body(struct metrics_port *port, const char *url, const char *method,
                           FILE *out)
{
    if (strcmp(method, "GET") != 0 && strcmp(method, "HEAD") != 0) {
        (void)fputs("only GET and HEAD are allowed\n", out);
        return MHD_HTTP_METHOD_NOT_ALLOWED;
    }
    if (strcmp(url, "/metrics") != 0) {
        (void)fputs("not found; the metrics are at /metrics\n", out);
        return MHD_HTTP_NOT_FOUND;
    }
    port->config.on_scrape(port->config.ctx, out);
    return MHD_HTTP_OK;
}

/* Responds as soon as the headers are in. MHD_NO closes the connection. */
static enum MHD_Result on_request(void *ctx, struct MHD_Connection *connection, const char *url,
                                  const char *method, const char *version, const char *upload,
                                  size_t *upload_bytes, // NOLINT(readability-non-const-parameter)
                                  void **state)
{
    char *body = NULL;
    size_t bytes = 0;
    FILE *out = open_memstream(&body, &bytes);

    (void)version, (void)upload, (void)upload_bytes, (void)state;
    if (out == NULL) {
        return MHD_NO;
    }
    const unsigned status = write_body(ctx, url, method, out);
    const bool written = !ferror(out);
    struct MHD_Response *response =
        fclose(out) == 0 && written
            ? http.create_response_from_buffer(bytes, body, MHD_RESPMEM_MUST_COPY)
            : NULL;
    free(body);
    if (response == NULL) {
        return MHD_NO;
    }
    const bool queued = http.add_response_header(response, "Content-Type",
                                                 "text/plain; version=0.0.4; charset=utf-8") &&
                        http.add_response_header(response, "Allow", "GET, HEAD") &&
                        http.add_response_header(response, "Connection", "close") &&
                        http.queue_response(connection, status, response);
    http.destroy_response(response);
    return queued ? MHD_YES : MHD_NO;
}

static void on_connection(void *ctx, struct MHD_Connection *connection, void **state,
                          enum MHD_ConnectionNotificationCode code)
{
    struct metrics_port *port = ctx;
    const int fd =
        http.get_connection_info(connection, MHD_CONNECTION_INFO_CONNECTION_FD)->connect_fd;
    uint32_t kept = 0;

    (void)state;
    for (uint32_t i = 0; i < port->connection_count; i++) {
        if (port->connections[i].fd != fd) {
            port->connections[kept++] = port->connections[i];
        }
    }
    if (code == MHD_CONNECTION_NOTIFY_STARTED && kept < METRICS_PORT_CONNECTIONS_MAX) {
        port->connections[kept++] = (struct connection){
            .fd = fd, .deadline_ns = loop_now_ns() + port->config.deadline_ms * LOOP_NS_PER_MS};
    }
    port->connection_count = kept;
}

static void accept_one(struct metrics_port *port, const struct listener *listener)
{
    struct sockaddr_storage address;
    socklen_t length = sizeof(address);

    if (port->connection_count == METRICS_PORT_CONNECTIONS_MAX) {
        return;
    }
    const int fd = descriptor_for_worker(
        accept4(listener->fd, (struct sockaddr *)&address, &length, SOCK_NONBLOCK | SOCK_CLOEXEC));
    if (fd >= 0) {
        /* It closes the socket if it fails. */
        (void)http.add_connection(port->server, fd, (struct sockaddr *)&address, length);
    }
}

static void on_readable(uv_poll_t *poll, int status, int events);

/* The timer runs while there are connections; otherwise the listeners are polled. */
static void on_tick(uv_timer_t *timer)
{
    struct metrics_port *port = loop_owner(timer, struct metrics_port, timer);
    const uint64_t now_ns = loop_now_ns();

    for (uint32_t i = 0; i < port->connection_count; i++) {
        if (now_ns >= port->connections[i].deadline_ns ||
            (i == 0 && port->connection_count == METRICS_PORT_CONNECTIONS_MAX)) {
            (void)shutdown(port->connections[i].fd, SHUT_RDWR);
        }
    }
    for (uint32_t i = 0; i < port->listener_count; i++) {
        accept_one(port, &port->listeners[i]);
    }
    (void)http.run(port->server);
    if (port->connection_count == 0) {
        uv_timer_stop(timer);
        for (uint32_t i = 0; i < port->listener_count; i++) {
            uv_poll_start(&port->listeners[i].poll, UV_READABLE, on_readable);
        }
    }
}

static void on_readable(uv_poll_t *poll, int status, int events)
{
    struct metrics_port *port = loop_owner(poll->data, struct metrics_port, handles);

    (void)status, (void)events;
    for (uint32_t i = 0; i < port->listener_count; i++) {
        uv_poll_stop(&port->listeners[i].poll);
    }
    uv_timer_start(&port->timer, on_tick, TICK_MS, TICK_MS);
}

static int listen_on(struct metrics_port *port, const struct addrinfo *address)
{
    struct listener *listener = &port->listeners[port->listener_count];
    const int yes = 1;
    const int fd = socket(address->ai_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);

    if (fd < 0) {
        return err_origin(-errno);
    }
    const int r = setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof(yes)) != 0 ||
                          bind(fd, address->ai_addr, address->ai_addrlen) != 0 ||
                          listen(fd, BACKLOG) != 0
                      ? -errno
                      : uv_poll_init(port->config.loop, &listener->poll, fd);
    if (r < 0) {
        close(fd);
        return err_origin(r);
    }
    listener->fd = fd;
    port->listener_count++;
    loop_adopt(&port->handles, (uv_handle_t *)&listener->poll);
    return uv_poll_start(&listener->poll, UV_READABLE, on_readable);
}

/* A hosts file may give the same address twice. */
static bool is_repeated(const struct addrinfo *first, const struct addrinfo *address)
{
    while (first->ai_addrlen != address->ai_addrlen ||
           memcmp(first->ai_addr, address->ai_addr, address->ai_addrlen) != 0) {
        first = first->ai_next;
    }
    return first != address;
}

/* Addresses that this machine lacks, such as ::1 without IPv6, are skipped if another one works. */
static int listen_on_all(struct metrics_port *port, const char **ret_why)
{
    const char *text = port->config.listen;
    const char *colon = strrchr(text, ':');
    const int bracket = text[0] == '[';
    struct addrinfo *list = NULL;
    char host[NI_MAXHOST];

    (void)snprintf(host, sizeof(host), "%.*s", (int)(colon - text) - 2 * bracket, text + bracket);
    int r = getaddrinfo(host, colon + 1, &(struct addrinfo){.ai_socktype = SOCK_STREAM}, &list);
    if (r != 0) {
        *ret_why = gai_strerror(r);
        return err_origin(-EADDRNOTAVAIL);
    }
    for (const struct addrinfo *address = list;
         address != NULL && r == 0 && port->listener_count < LISTENERS_MAX;
         address = address->ai_next) {
        r = is_repeated(list, address) ? 0 : listen_on(port, address);
        r = r == -EADDRNOTAVAIL || r == -EAFNOSUPPORT ? 0 : r;
    }
    freeaddrinfo(list);
    r = r == 0 && port->listener_count == 0 ? -EADDRNOTAVAIL : r;
    *ret_why = strerror(-r);
    return err_trace(r);
}

static void on_closed(struct loop_handles *handles)
{
    free(loop_owner(handles, struct metrics_port, handles));
}

int metrics_port_open(const struct metrics_port_config *config, struct metrics_port **ret,
                      char *ret_text, size_t size)
{
    struct metrics_port *port = *ret = calloc(1, sizeof(*port));
    const char *why = "out of memory or file descriptors";
    int r = -ENOMEM;

    if (port != NULL) {
        port->config = *config;
        port->handles.on_empty = on_closed;
        uv_timer_init(config->loop, &port->timer);
        loop_adopt(&port->handles, (uv_handle_t *)&port->timer);
        if (http_load()) {
            port->server = http.start_daemon(MHD_USE_EPOLL | MHD_USE_NO_LISTEN_SOCKET, 0, NULL,
                                             NULL, on_request, port, MHD_OPTION_NOTIFY_CONNECTION,
                                             on_connection, port, MHD_OPTION_END);
        } else {
            why = "cannot load " HTTP_LIBRARY "; install libmicrohttpd (Debian: libmicrohttpd12)";
            r = -EINVAL;
        }
        r = port->server != NULL ? listen_on_all(port, &why) : r;
    }
    if (r < 0) {
        (void)snprintf(ret_text, size, "[metrics] listen = %s: %s", config->listen, why);
    }
    return err_trace(r);
}

void metrics_port_close(struct metrics_port *port)
{
    if (port == NULL) {
        return;
    }
    if (port->server != NULL) {
        http.stop_daemon(port->server);
    }
    for (uint32_t i = 0; i < port->listener_count; i++) {
        loop_handle_close((uv_handle_t *)&port->listeners[i].poll);
        close(port->listeners[i].fd);
    }
    loop_handle_close((uv_handle_t *)&port->timer);
    loop_handles_close(&port->handles);
}

#endif
