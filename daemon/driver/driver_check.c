/* What can be told of a configuration before any socket is opened. */
#include "daemon/base/err.h"
#include "daemon/driver/driver.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/endpoint.h"

#include <stdio.h>
#include <string.h>

static int check_keys(const struct config *config, char *ret_text, size_t size)
{
    const char *names[SEQSYNC_NODES_MAX];
    const char *keys[SEQSYNC_NODES_MAX];

    if (config->member_count == 1) {
        return 0; /* alone: there is nobody to show one to */
    }
    for (uint32_t i = 0; i < config->member_count; i++) {
        names[i] = config->members[i].name;
        keys[i] = config->members[i].public_key;
    }
    const struct curve_config curve = {.secret_key_file = config->secret_key_file,
                                       .node = config->node,
                                       .node_count = config->member_count,
                                       .names = names,
                                       .public_keys = keys};
    return err_trace(curve_check(&curve, ret_text, size));
}

/*
 * A machine's own name may stand in its hosts file with 127.0.1.1, or be known by no other address
 * before the network is there: the node would listen where no other can reach it, and each side
 * would wait for the other. Members that are all on this machine may well use such addresses.
 */
static int check_reach(const struct config *config, const char *address, char *ret_text,
                       size_t size)
{
    const struct config_member *own = &config->members[config->node];

    for (uint32_t i = 0; i < config->member_count; i++) {
        const struct config_member *other = &config->members[i];
        char elsewhere[ENDPOINT_MAX];
        const char *why = "";
        bool local = false;
        if (i == config->node) {
            continue;
        }
        const int r = endpoint_resolve(other->endpoint, elsewhere, &local, &why);
        if (r < 0 || !local) {
            snprintf(ret_text, size,
                     "endpoint %.100s of this node, %s, is %.100s, which only this machine can "
                     "reach, and %s %s: write the node's address into [peers], or mend /etc/hosts",
                     own->endpoint, own->name, address, other->name,
                     r < 0 ? "cannot be looked up" : "is elsewhere");
            /* What names stand for may change. */
            return err_origin(r < 0 || endpoint_has_name(own->endpoint) ? -EADDRNOTAVAIL : -EINVAL);
        }
    }
    return 0;
}

static int check_peers(const struct config *config, char *ret_text, size_t size)
{
    const struct config_member *own = &config->members[config->node];
    const char *const endpoints[] = {own->endpoint, own->bulk_endpoint};
    const bool have_keys = config->secret_key_file[0] != '\0';
    char address[ENDPOINT_MAX];
    const char *why = "";
    bool local = false;
    int r = 0;

    if (config->member_count == 1) {
        return 0; /* alone: it opens no sockets for peers */
    }
    for (size_t i = 0; i < sizeof(endpoints) / sizeof(endpoints[0]); i++) {
        r = endpoint_check_bind(endpoints[i], have_keys, config->allow_plaintext, address, &why);
        if (r < 0) {
            snprintf(ret_text, size, "endpoint %.100s of this node, %s, %s", endpoints[i],
                     own->name, why);
            return err_trace(r);
        }
    }
    r = endpoint_resolve(own->endpoint, address, &local, &why);
    if (r == 0 && local && strncmp(address, "tcp://", 6) == 0) {
        r = check_reach(config, address, ret_text, size);
    }
    return err_trace(r);
}

static int check_admin(const struct config *config, char *ret_text, size_t size)
{
    char address[ENDPOINT_MAX];
    const char *why = "";
    bool local = false;
    int r = endpoint_resolve(config->admin_endpoint, address, &local, &why);

    if (r == 0 && !local) {
        why = "can be reached from other machines, which the admin socket must not";
        r = -EPERM;
    }
    if (r < 0) {
        snprintf(ret_text, size, "[node] admin-endpoint: %.100s %s", config->admin_endpoint, why);
    }
    return err_trace(r);
}

int driver_check(const struct config *config, char *ret_text, size_t size)
{
    int r = check_keys(config, ret_text, size);

    if (r == 0) {
        r = check_peers(config, ret_text, size);
    }
    if (r == 0) {
        r = check_admin(config, ret_text, size);
    }
    return err_trace(r);
}
