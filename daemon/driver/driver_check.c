/* What can be told of a configuration before any socket is opened. */
#include "daemon/base/err.h"
#include "daemon/driver/driver.h"
#include "daemon/host/config_value.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/endpoint.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

int driver_check_keys(const struct config *config, char *ret_text, size_t size)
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
            snprintf(
                ret_text, size,
                "endpoint %.100s of this node, %s, is %.100s, which only this machine can "
                "reach, and %s %s; try: write the node's address into [peers], correct /etc/hosts, "
                "or set [peers] listen",
                own->endpoint, own->name, address, other->name,
                r < 0 ? "cannot be looked up" : "is elsewhere");
            /* What names stand for may change. */
            return err_origin(r < 0 || endpoint_has_name(own->endpoint) ? -EADDRNOTAVAIL : -EINVAL);
        }
    }
    return 0;
}

/* Keeps the addresses that this machine has, or only the loopback ones among them. */
static void keep_addresses(struct endpoint_list *list, bool local_only)
{
    unsigned kept = 0;

    for (unsigned i = 0; i < list->count; i++) {
        const struct endpoint_address address = list->addresses[i];
        if ((address.local || !local_only) && endpoint_is_ours(address.text)) {
            list->addresses[kept++] = address;
        }
    }
    list->count = kept;
}

static bool is_loopback_only(const struct endpoint_list *list)
{
    for (unsigned i = 0; i < list->count; i++) {
        if (!list->addresses[i].local) {
            return false;
        }
    }
    return strncmp(list->addresses[0].text, "tcp://", 6) == 0;
}

/* The endpoint that [peers] listen = @listen stands for. */
static void listen_endpoint(const char *listen, const char *own, char ret[CONFIG_TEXT_MAX])
{
    (void)config_value_listen(listen, (uint32_t)strtoul(strrchr(own, ':') + 1, NULL, 10), ret);
}

static int check_peers(const struct config *config, struct endpoint_list *list, char *ret_text,
                       size_t size)
{
    const struct config_member *own = &config->members[config->node];
    const bool have_keys = config->secret_key_file[0] != '\0';
    const bool have_listen = config->listen[0] != '\0';
    char endpoint[CONFIG_TEXT_MAX];
    char first[ENDPOINT_MAX];
    const char *why = "";

    memcpy(endpoint, own->endpoint, sizeof(endpoint));
    if (have_listen) {
        listen_endpoint(config->listen, own->endpoint, endpoint);
    }
    int r = endpoint_resolve_all(endpoint, list, &why);
    r = r < 0 ? r
              : endpoint_check_bind(list->addresses[0].text, have_keys, config->allow_plaintext,
                                    first, &why);
    if (r < 0) {
        snprintf(ret_text, size, "endpoint %.100s of this node, %s, %s", endpoint, own->name, why);
        return err_trace(r);
    }
    keep_addresses(list, !have_keys && !config->allow_plaintext);
    if (list->count == 0) {
        snprintf(
            ret_text, size,
            "this machine does not have the address %.100s of %s; try: check [node] name and the "
            "member list; behind NAT or in a container, set [peers] listen = *",
            first, own->name);
        return DRIVER_FOREIGN_ADDRESS;
    }
    if (have_listen || !is_loopback_only(list)) {
        return 0;
    }
    r = check_reach(config, list->addresses[0].text, ret_text, size);
    /* Other machines resolve our host name to an address that we cannot learn from them. */
    if (r < 0 && have_keys && endpoint_has_name(endpoint) &&
        strncasecmp(endpoint, "tcp://localhost", strlen("tcp://localhost")) != 0) {
        listen_endpoint("*", own->endpoint, endpoint);
        r = endpoint_resolve_all(endpoint, list, &why);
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
        why = "can be reached from other machines, which the admin socket must not; try: use an "
              "ipc:// "
              "path or 127.0.0.1";
        r = -EPERM;
    }
    if (r < 0) {
        snprintf(ret_text, size, "[node] admin-endpoint: %.100s %s", config->admin_endpoint, why);
    }
    return err_trace(r);
}

int driver_check_endpoints(const struct config *config, struct endpoint_list *ret_listen,
                           char *ret_text, size_t size)
{
    int r = check_admin(config, ret_text, size);

    ret_listen->count = 0;
    if (r == 0 && config->member_count > 1) {
        r = check_peers(config, ret_listen, ret_text, size);
    }
    return r < 0 ? err_trace(r) : r;
}
