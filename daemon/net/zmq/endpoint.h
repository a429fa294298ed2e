/*
 * Endpoints as they stand in the config: "tcp://HOST:PORT" with HOST a name, an IPv4 address or [an
 * IPv6 address], or "ipc:///PATH".
 */
#ifndef SEQSYNC_IO_ENDPOINT_H
#define SEQSYNC_IO_ENDPOINT_H

#include <stdbool.h>
#include <stddef.h>
#include <sys/types.h>

#define ENDPOINT_MAX 256 /* bytes with NUL */

/*
 * The endpoint with a numeric address, to bind or connect to: its name is looked up, which may take
 * seconds. So at start only, or by lookup.h.
 * @ret_local: nobody beyond this machine can reach it (ipc or a loopback address). -EINVAL or
 * -EADDRNOTAVAIL, with the reason in @ret_text (static).
 */
int endpoint_resolve(const char *endpoint, char ret_address[ENDPOINT_MAX], bool *ret_local,
                     const char **ret_text);

#define ENDPOINT_LIST_MAX 32

/* Distinct numeric endpoints with one port, in the resolver's order. */
struct endpoint_list {
    unsigned count;
    struct endpoint_address {
        char text[ENDPOINT_MAX];
        bool local; /* ipc or a loopback address */
    } addresses[ENDPOINT_LIST_MAX];
};

/* Like endpoint_resolve(), but returns every address. The host "*" stands for all interfaces. */
int endpoint_resolve_all(const char *endpoint, struct endpoint_list *ret, const char **ret_text);

/* Whether this machine can bind the host of a numeric @endpoint. */
bool endpoint_is_ours(const char *endpoint);

/*
 * Binds the ZeroMQ @socket to every address of @list but the first, with @port_offset added to the
 * port. Does nothing for NULL. Negative errno, with the reason in @ret_text[size].
 */
int endpoint_bind_others(void *socket, const struct endpoint_list *list, unsigned port_offset,
                         char *ret_text, size_t size);

/* Whether its host is a name, which must be looked up. */
bool endpoint_has_name(const char *endpoint);

/*
 * endpoint_resolve() with the rule of the house: no server socket beyond this machine without keys,
 * unless the config says so. -EPERM then.
 */
int endpoint_check_bind(const char *endpoint, bool have_keys, bool allow_plaintext,
                        char ret_address[ENDPOINT_MAX], const char **ret_text);

/* Gives the socket at @path to the @group that @key names. 0, or -errno with the reason in
 * @ret_text[size]. */
int endpoint_give(const char *path, gid_t group, const char *key, char *ret_text, size_t size);

#endif
