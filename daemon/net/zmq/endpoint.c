#include "daemon/net/zmq/endpoint.h"

#include "daemon/base/err.h"
#include "daemon/host/config_value.h"

#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>
#include <zmq.h>

#define HOST_MAX 256

/* "tcp://HOST:PORT" or "tcp://[HOST]:PORT" into its two texts. */
static bool endpoint_split(const char *endpoint, char host[HOST_MAX], const char **ret_port)
{
    const char *first = endpoint + strlen("tcp://");
    const char *colon = strrchr(first, ':');
    if (colon == NULL || colon == first || colon[1] == '\0') {
        return false;
    }
    size_t length = (size_t)(colon - first);
    if (first[0] == '[') {
        if (length < 3 || first[length - 1] != ']') {
            return false;
        }
        first++;
        length -= 2;
    }
    if (length >= HOST_MAX) {
        return false;
    }
    memcpy(host, first, length);
    host[length] = '\0';
    *ret_port = colon + 1;
    return true;
}

static bool address_is_loopback(const struct sockaddr *address)
{
    if (address->sa_family == AF_INET) {
        struct sockaddr_in v4;
        memcpy(&v4, address, sizeof(v4));
        return (ntohl(v4.sin_addr.s_addr) >> 24) == 127;
    }
    struct sockaddr_in6 v6;
    memcpy(&v6, address, sizeof(v6));
    if (IN6_IS_ADDR_V4MAPPED(&v6.sin6_addr)) {
        return v6.sin6_addr.s6_addr[12] == 127;
    }
    return IN6_IS_ADDR_LOOPBACK(&v6.sin6_addr);
}

static void list_add(struct endpoint_list *list, const struct addrinfo *entry, const char *port)
{
    struct endpoint_address address = {.local = address_is_loopback(entry->ai_addr)};
    char numeric[INET6_ADDRSTRLEN + 32];

    if (list->count == ENDPOINT_LIST_MAX ||
        getnameinfo(entry->ai_addr, entry->ai_addrlen, numeric, sizeof(numeric), NULL, 0,
                    NI_NUMERICHOST) != 0) {
        return;
    }
    snprintf(address.text, ENDPOINT_MAX,
             entry->ai_family == AF_INET6 ? "tcp://[%s]:%s" : "tcp://%s:%s", numeric, port);
    for (unsigned i = 0; i < list->count; i++) {
        if (strcmp(list->addresses[i].text, address.text) == 0) {
            return;
        }
    }
    list->addresses[list->count++] = address;
}

static int endpoint_resolve_tcp(const char *endpoint, struct endpoint_list *ret,
                                const char **ret_text)
{
    char host[HOST_MAX];
    const char *port;
    if (!endpoint_split(endpoint, host, &port)) {
        *ret_text = "is not of the form tcp://HOST:PORT";
        return err_origin(-EINVAL);
    }
    if (strcmp(host, "*") == 0) {
        /* libzmq makes an IPv6 socket accept IPv4, too. */
        snprintf(host, sizeof(host), "%s", endpoint_is_ours("tcp://[::]:1") ? "::" : "0.0.0.0");
    }
    const struct addrinfo hints = {.ai_family = AF_UNSPEC, .ai_socktype = SOCK_STREAM};
    struct addrinfo *found = NULL;
    if (getaddrinfo(host, NULL, &hints, &found) == 0) {
        for (const struct addrinfo *entry = found; entry != NULL; entry = entry->ai_next) {
            list_add(ret, entry, port);
        }
        freeaddrinfo(found);
    }
    if (ret->count == 0) {
        *ret_text =
            "names a host that cannot be looked up; try: correct the name, or add it to DNS or "
            "/etc/hosts";
        return err_origin(-EADDRNOTAVAIL);
    }
    return 0;
}

int endpoint_resolve_all(const char *endpoint, struct endpoint_list *ret, const char **ret_text)
{
    ret->count = 0;
    if (strncmp(endpoint, "tcp://", 6) == 0) {
        return err_trace(endpoint_resolve_tcp(endpoint, ret, ret_text));
    }
    if (strncmp(endpoint, "ipc://", 6) != 0 || endpoint[6] == '\0') {
        *ret_text = "is neither tcp://HOST:PORT nor ipc:///PATH";
        return err_origin(-EINVAL);
    }
    /* libzmq cuts off nothing, it fails; a plain sentence is better than its "File name too long".
     */
    if (strlen(endpoint) - 6 > 107) {
        *ret_text = "has a path of more than 107 bytes, the limit of local sockets";
        return err_origin(-EINVAL);
    }
    memcpy(ret->addresses[0].text, endpoint, strlen(endpoint) + 1);
    ret->addresses[0].local = true;
    ret->count = 1;
    return 0;
}

int endpoint_resolve(const char *endpoint, char ret_address[ENDPOINT_MAX], bool *ret_local,
                     const char **ret_text)
{
    struct endpoint_list list;
    if (strncmp(endpoint, "tcp://*:", 8) == 0) {
        *ret_text = "names no address: peers could not connect to \"*\"";
        return err_origin(-EINVAL);
    }
    const int r = endpoint_resolve_all(endpoint, &list, ret_text);
    if (r == 0) {
        snprintf(ret_address, ENDPOINT_MAX, "%s", list.addresses[0].text);
        *ret_local = list.addresses[0].local;
    }
    return err_trace(r);
}

bool endpoint_is_ours(const char *endpoint)
{
    const struct addrinfo hints = {.ai_flags = AI_NUMERICHOST, .ai_socktype = SOCK_STREAM};
    struct addrinfo *found = NULL;
    char host[HOST_MAX];
    const char *port;
    if (strncmp(endpoint, "tcp://", 6) != 0 || !endpoint_split(endpoint, host, &port) ||
        getaddrinfo(host, NULL, &hints, &found) != 0) {
        return true;
    }
    /* Other errors are left for the real bind to report. */
    const int fd = socket(found->ai_family, SOCK_STREAM | SOCK_CLOEXEC, 0);
    const bool ours = (fd >= 0 && bind(fd, found->ai_addr, found->ai_addrlen) == 0) ||
                      (errno != EADDRNOTAVAIL && errno != EAFNOSUPPORT && errno != EINVAL);
    if (fd >= 0) {
        close(fd);
    }
    freeaddrinfo(found);
    return ours;
}

int endpoint_bind_others(void *socket, const struct endpoint_list *list, unsigned port_offset,
                         char *ret_text, size_t size)
{
    for (unsigned i = 1; list != NULL && i < list->count; i++) {
        char address[ENDPOINT_MAX] = "";
        if (!config_value_stripe(list->addresses[i].text, port_offset, address, sizeof(address)) ||
            zmq_bind(socket, address) != 0) {
            const int r = address[0] != '\0' ? -zmq_errno() : -EINVAL;
            snprintf(ret_text, size, "cannot listen on %s: %s", address, zmq_strerror(-r));
            return err_origin(r);
        }
    }
    return 0;
}

bool endpoint_has_name(const char *endpoint)
{
    const struct addrinfo hints = {.ai_flags = AI_NUMERICHOST};
    struct addrinfo *found = NULL;
    char host[HOST_MAX];
    const char *port;
    if (strncmp(endpoint, "tcp://", 6) != 0 || !endpoint_split(endpoint, host, &port)) {
        return false;
    }
    if (getaddrinfo(host, NULL, &hints, &found) != 0) {
        return true;
    }
    freeaddrinfo(found);
    return false;
}

int endpoint_check_bind(const char *endpoint, bool have_keys, bool allow_plaintext,
                        char ret_address[ENDPOINT_MAX], const char **ret_text)
{
    bool local = false;
    int r = endpoint_resolve(endpoint, ret_address, &local, ret_text);
    if (r < 0) {
        return err_trace(r);
    }
    if (!local && !have_keys && !allow_plaintext) {
        *ret_text =
            "can be reached from other machines, and there are no keys; try: set [security] "
            "secret-key-file, or, in a network that you trust, allow-plaintext = yes";
        return err_origin(-EPERM);
    }
    return 0;
}

int endpoint_give(const char *path, gid_t group, const char *key, char *ret_text, size_t size)
{
    if (chown(path, (uid_t)-1, group) == 0) {
        return 0;
    }
    int r = -errno;
    int used = snprintf(ret_text, size, "cannot give %s to group %u of [security] %s: %s", path,
                        (unsigned)group, key, strerror(-r));
    if (r == -EPERM && used > 0 && (size_t)used < size) {
        snprintf(ret_text + used, size - (size_t)used,
                 "; the daemon must be in that group, in a systemd unit by SupplementaryGroups=%u",
                 (unsigned)group);
    }
    return err_origin(r);
}
