/* What can be judged, and derived, only when all sources are in. */
#include "daemon/host/config_key.h"
#include "daemon/host/config_parse.h"
#include "daemon/host/config_value.h"

#include <arpa/inet.h>
#include <errno.h>
#include <grp.h>
#include <pwd.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define LOOKUP_BYTES (64 * 1024)
#define LOOKUP_BYTES_MAX (64 * 1024 * 1024) /* a group's entry names all its members */
#define PATH_SOCKET_MAX 107

static void finish_sockets(struct config *config, struct config_problems *problems)
{
    /* A directory that is cut off here is too long for a socket anyway, as is found below. */
    if (config->worker_socket[0] == '\0') {
        snprintf(config->worker_socket, CONFIG_TEXT_MAX, "%.200s/seqsync.sock",
                 config->runtime_dir);
    }
    if (config->admin_endpoint[0] == '\0') {
        snprintf(config->admin_endpoint, CONFIG_TEXT_MAX, "ipc://%.200s/admin.sock",
                 config->runtime_dir);
    }
    if (strlen(config->worker_socket) > PATH_SOCKET_MAX) {
        config_complain(problems,
                        "[node] worker-socket: the path %s is longer than the %d bytes that a "
                        "socket can have: choose a shorter runtime-dir",
                        config->worker_socket, PATH_SOCKET_MAX);
    }
    if (strncmp(config->admin_endpoint, "ipc://", 6) == 0 &&
        strlen(config->admin_endpoint) - 6 > PATH_SOCKET_MAX) {
        config_complain(problems,
                        "[node] admin-endpoint: the path of %s is longer than the %d bytes that a "
                        "socket can have: choose a shorter runtime-dir",
                        config->admin_endpoint, PATH_SOCKET_MAX);
    }
}

/* A name or a number. */
static bool lookup_user(const char *name, uint32_t *ret)
{
    uint64_t number;
    struct passwd entry;
    struct passwd *found = NULL;
    if (config_value_count(name, &number) && number < UINT32_MAX) {
        *ret = (uint32_t)number;
        return true;
    }
    char *buffer = malloc(LOOKUP_BYTES);
    if (buffer != NULL && getpwnam_r(name, &entry, buffer, LOOKUP_BYTES, &found) == 0 &&
        found != NULL) {
        *ret = found->pw_uid;
    }
    free(buffer);
    return found != NULL;
}

static bool lookup_group(const char *name, gid_t *ret)
{
    uint64_t number;
    struct group entry;
    struct group *found = NULL;
    if (config_value_count(name, &number) && number < UINT32_MAX) {
        *ret = (gid_t)number;
        return true;
    }
    int r = ERANGE;
    for (size_t size = LOOKUP_BYTES; r == ERANGE && size <= LOOKUP_BYTES_MAX; size *= 4) {
        char *buffer = malloc(size);
        r = buffer != NULL ? getgrnam_r(name, &entry, buffer, size, &found) : ENOMEM;
        free(buffer);
    }
    if (found != NULL) {
        *ret = entry.gr_gid;
    }
    return found != NULL;
}

static void complain_absent(struct config_problems *problems, const char *key, const char *kind,
                            const char *name)
{
    problems->absent++;
    config_complain(problems, "[security] %s: there is no %s %s: create it, or correct the name",
                    key, kind, name);
}

/* Whether there is a group. "-NAME" counts only if it exists and we may give it our sockets. */
static bool finish_group(const char *key, const char *name, gid_t *ret,
                         struct config_problems *problems)
{
    if (name[0] == '-') {
        return lookup_group(name + 1, ret) &&
               (geteuid() == 0 || getegid() == *ret || group_member(*ret));
    }
    if (name[0] != '\0' && !lookup_group(name, ret)) {
        complain_absent(problems, key, "group", name);
    }
    return name[0] != '\0';
}

static void finish_users(struct config *config, struct config_problems *problems)
{
    for (uint32_t i = 0; i < config->worker_user_count; i++) {
        if (!lookup_user(config->worker_user_names[i], &config->worker_users[i])) {
            complain_absent(problems, "worker-user", "user", config->worker_user_names[i]);
        }
    }
    config->has_worker_group =
        finish_group("worker-group", config->worker_group_name, &config->worker_group, problems);
    config->has_admin_group =
        finish_group("admin-group", config->admin_group_name, &config->admin_group, problems);
}

/* Over TCP, whoever is on this machine may ask: a group would only seem to keep others out. */
static void check_admin_group(const struct config *config, struct config_problems *problems)
{
    char place[CONFIG_TEXT_MAX + 16];
    if (config->has_admin_group && strncmp(config->admin_endpoint, "ipc://", 6) != 0) {
        config_format_place(&config->origins[config_key_find("security", "admin-group")], place,
                            sizeof(place));
        config_complain(problems,
                        "%s: [security] admin-group = %s: no group can own %s: choose an ipc:// "
                        "path for [node] admin-endpoint, or leave admin-group out",
                        place, config->admin_group_name, config->admin_endpoint);
    }
}

/* A size, or a share of @whole. The text was checked when it was set. */
static uint64_t resolve_size(const char *text, uint64_t whole)
{
    uint64_t bytes = 0;
    if (!config_value_percent(text, whole, &bytes)) {
        (void)config_value_size(text, &bytes);
    }
    return bytes;
}

static void finish_arena(struct config *config, const struct config_host *host,
                         struct config_problems *problems)
{
    config->arena_limit_bytes = resolve_size(config->arena_limit_text, host->memory_bytes);
    config->arena_user_limit_bytes =
        resolve_size(config->arena_user_limit_text, config->arena_limit_bytes);
    if (config->arena_limit_bytes > host->memory_bytes) {
        config_complain(problems,
                        "[arena] limit = %s: this machine has %llu MiB of memory: lower the limit",
                        config->arena_limit_text, (unsigned long long)(host->memory_bytes >> 20));
    }
    if (config->arena_user_limit_bytes > config->arena_limit_bytes) {
        config_complain(problems,
                        "[arena] per-user-limit = %s: it is larger than limit = %s: lower it",
                        config->arena_user_limit_text, config->arena_limit_text);
    }
}

/* A stripe of @b must not be where @a listens for something else. */
static void check_stripe(const struct config *config, const struct config_member *a,
                         const struct config_member *b, uint32_t stripe,
                         struct config_problems *problems)
{
    char endpoint[CONFIG_TEXT_MAX];

    if (!config_value_stripe(b->bulk_endpoint, stripe, endpoint, sizeof(endpoint))) {
        if (a == b) {
            config_complain(problems,
                            "[peers] member: no port is left for stripe %u of %s, beyond %s",
                            stripe + 1, b->name, b->bulk_endpoint);
        }
    } else if (a != b && strcmp(a->endpoint, endpoint) == 0) {
        config_complain(problems,
                        "[peers] member: the endpoint %s of %s is a bulk endpoint of %s (the next "
                        "%u ports after its own, or its path + .bulk)",
                        a->endpoint, a->name, b->name, (unsigned)config->bulk_stripes);
    } else if (a != b && stripe > 0 && strcmp(a->bulk_endpoint, endpoint) == 0) {
        config_complain(problems, "[peers] member: the bulk endpoints of %s and %s overlap at %s",
                        a->name, b->name, endpoint);
    }
}

/* Name, key and endpoints of each member must be its own. */
static void check_member(const struct config *config, uint32_t i, struct config_problems *problems)
{
    const struct config_member *a = &config->members[i];
    for (uint32_t j = 0; j < config->member_count; j++) {
        const struct config_member *b = &config->members[j];
        if (j < i && strcmp(a->name, b->name) == 0) {
            config_complain(problems, "[peers] member: %s is there twice: remove or rename one",
                            a->name);
        } else if (j < i && strcmp(a->endpoint, b->endpoint) == 0) {
            config_complain(
                problems,
                "[peers] member: %s and %s have the same endpoint %s: change a host or a port",
                b->name, a->name, a->endpoint);
        } else if (j < i && a->public_key[0] != '\0' && strcmp(a->public_key, b->public_key) == 0) {
            config_complain(
                problems,
                "[peers] member: %s and %s have the same public key %s: give each node its own",
                b->name, a->name, a->public_key);
        }
        for (uint32_t s = 0; s < config->bulk_stripes; s++) {
            check_stripe(config, a, b, s, problems);
        }
    }
}

static void check_listen(const struct config *config, struct config_problems *problems)
{
    const char *own = config->members[config->node].endpoint;
    char endpoint[CONFIG_TEXT_MAX];
    char last[CONFIG_TEXT_MAX];

    if (strncmp(own, "tcp://", 6) != 0) {
        config_complain(problems, "[peers] listen: it needs a tcp:// member, not %s: remove it",
                        own);
    } else if (!config_value_listen(config->listen, 1, endpoint) ||
               !config_value_stripe(endpoint, (uint32_t)config->bulk_stripes, last, sizeof(last))) {
        config_complain(problems,
                        "[peers] listen = %s: %u data ports must follow it: choose a lower port",
                        config->listen, (unsigned)config->bulk_stripes);
    }
}

bool config_check_members(struct config *config, struct config_problems *problems)
{
    bool have_keys = config->secret_key_file[0] != '\0';
    bool found = false;
    for (uint32_t i = 0; i < config->member_count; i++) {
        const struct config_member *member = &config->members[i];
        check_member(config, i, problems);
        if (!found && strcmp(member->name, config->node_name) == 0) {
            config->node = i;
            found = true;
        }
        if (have_keys && member->public_key[0] == '\0') {
            config_complain(problems,
                            "[peers] member: %s has no public key, and secret-key-file is set: "
                            "append what seqsyncd --pubkey FILE prints on that node",
                            member->name);
        }
        if (!have_keys && member->public_key[0] != '\0') {
            config_complain(problems,
                            "[peers] member: %s has a public key, but [security] secret-key-file "
                            "is not set: set it to this node's key file",
                            member->name);
        }
    }
    if (found && config->listen[0] != '\0') {
        check_listen(config, problems);
    }
    return found;
}

void config_finish_peers(struct config *config, struct config_problems *problems)
{
    if (config->member_count == 0) {
        memset(&config->members[0], 0, sizeof(config->members[0]));
        memcpy(config->members[0].name, config->node_name, sizeof(config->node_name));
        config->member_count = 1;
        config->node = 0;
        return;
    }
    if (!config_check_members(config, problems)) {
        config_complain(problems,
                        "[peers] member: this node, %s, is not among the members: add it, or set "
                        "[node] name",
                        config->node_name);
    }
}

static bool is_loopback(const char *address)
{
    char host[CONFIG_TEXT_MAX];
    struct in_addr number;

    snprintf(host, sizeof(host), "%.*s", (int)(strrchr(address, ':') - address), address);
    return strcmp(host, "localhost") == 0 || strcmp(host, "[::1]") == 0 ||
           (inet_pton(AF_INET, host, &number) == 1 && ntohl(number.s_addr) >> 24 == 127);
}

/* Whoever can write to etcd can add a member with a key of their own. */
static void check_etcd(const struct config *config, struct config_problems *problems)
{
    const bool have_certificate = config->etcd_cert_file[0] != '\0';

    if (have_certificate != (config->etcd_key_file[0] != '\0')) {
        config_complain(problems, "[cluster] cert-file and key-file: set both or neither");
    }
    for (uint32_t i = 0; i < config->etcd_url_count; i++) {
        const char *url = config->etcd_urls[i];
        if (!is_loopback(strstr(url, "//") + 2) &&
            (strncmp(url, "https:", 6) != 0 || !have_certificate)) {
            config_complain(problems,
                            "[cluster] etcd = %s: beyond loopback it needs mutual TLS: use "
                            "https://, and set cert-file and key-file",
                            url);
        }
    }
}

void config_finish(struct config *config, const struct config_host *host,
                   struct config_problems *problems)
{
    finish_sockets(config, problems);
    finish_users(config, problems);
    check_admin_group(config, problems);
    finish_arena(config, host, problems);
    config_finish_peers(config, problems);
    check_etcd(config, problems);
    if (config->ping_ns * 4 > config->peer_silence_ns) {
        config_complain(problems,
                        "[timeouts] peer-silence: it must be at least four times ping, or one "
                        "late answer costs a job");
    }
}
