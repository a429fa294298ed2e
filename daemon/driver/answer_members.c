/*
 * `seqctl cluster`. etcd answers later than a request must be answered, so seqctl repeats its
 * request until this daemon runs with the change.
 */
#include "daemon/driver/answer.h"
#include "daemon/host/config_key.h"
#include "daemon/host/config_value.h"
#include "daemon/host/log.h"

#include <seqsync/status.h>
#include <stdlib.h>
#include <string.h>

#define SEE_HELP "seqctl cluster --help"

static bool has_member(const struct config *config, const struct config_member *member)
{
    const uint32_t node = members_find(config, member->name);

    return node != MEMBERS_NONE && members_equal(&config->members[node], member);
}

/* Appends the members of @list; those that @other lacks get @state, the rest none or "active". */
static void list_members(struct driver *driver, Seqsync__Admin__Members *to,
                         const struct config *list, const struct config *other, const char *state)
{
    for (uint32_t i = 0; i < list->member_count; i++) {
        const struct config_member *from = &list->members[i];
        const bool in_both = has_member(other, from);
        Seqsync__Admin__Member *member = answer_take(driver, sizeof(*member));
        if (member != NULL && (!in_both || list == driver->config)) {
            seqsync__admin__member__init(member);
            member->name = answer_text(driver, "%s", from->name);
            member->endpoint = answer_text(driver, "%s", from->endpoint);
            member->public_key = answer_text(driver, "%s", from->public_key);
            member->state = answer_text(driver, "%s", in_both ? "active" : state);
            to->members[to->n_members++] = member;
        }
    }
}

/* Keeps in answer->jobs those that a restart would end. */
static void list_fixed_jobs(struct driver *driver, Seqsync__Admin__Answer *answer)
{
    size_t kept = 0;

    answer_jobs(driver, ANSWER_ANY_USER, answer);
    for (size_t i = 0; i < answer->n_jobs; i++) {
        const char *state = answer->jobs[i]->state;
        if (answer->jobs[i]->min_ranks == 0 &&
            (strcmp(state, "running") == 0 || strcmp(state, "forming") == 0)) {
            answer->jobs[kept++] = answer->jobs[i];
        }
    }
    answer->n_jobs = kept;
}

/* These two edit @next, a copy of the list in etcd. False with the reason in @why. */

static bool add_member(const Seqsync__Admin__MemberChange *change, struct config *next,
                       char why[MESSAGE_TEXT_MAX])
{
    const uint32_t present = members_find(next, change->name);
    char endpoint[CONFIG_TEXT_MAX];
    char value[CONFIG_VALUE_MAX];
    char say[CONFIG_SAY_MAX] = "needs NAME=HOST[:PORT], and a key as seqsyncd --pubkey prints it";
    const bool tcp = config_value_listen(change->address, CONFIG_PORT_DEFAULT, endpoint);

    (void)snprintf(value, sizeof(value), "%s %s %s", change->name, tcp ? endpoint : change->address,
                   change->public_key);
    if (strpbrk(change->address, " \t\r\n") != NULL ||
        (change->public_key[0] != '\0' && !config_value_is_key(change->public_key)) ||
        !config_key_set(next, &config_keys[config_key_find("peers", "member")], value, say)) {
        (void)snprintf(why, MESSAGE_TEXT_MAX, "%s %s", change->name, say);
        return false;
    }
    if ((change->public_key[0] == '\0') != (next->secret_key_file[0] == '\0')) {
        (void)snprintf(why, MESSAGE_TEXT_MAX, "%s",
                       change->public_key[0] == '\0'
                           ? "this cluster has keys: add --key \"$(seqsyncd --pubkey NAME.node)\""
                           : "this cluster has no keys: leave out --key");
        return false;
    }
    (void)snprintf(why, MESSAGE_TEXT_MAX,
                   "%s is a member with another address or key: remove it first", change->name);
    return present == MEMBERS_NONE ||
           members_equal(&next->members[present], &next->members[--next->member_count]);
}

static bool remove_member(const struct config *running, const Seqsync__Admin__MemberChange *change,
                          struct config *next, char why[MESSAGE_TEXT_MAX])
{
    const uint32_t node = members_find(next, change->name);

    if (strcmp(change->name, running->node_name) == 0) {
        (void)snprintf(why, MESSAGE_TEXT_MAX, "%s is this node: run the command on another member",
                       change->name);
        return false;
    }
    if (node != MEMBERS_NONE) {
        memmove(&next->members[node], &next->members[node + 1],
                (--next->member_count - node) * sizeof(next->members[0]));
    }
    (void)snprintf(why, MESSAGE_TEXT_MAX, "%s is not a member", change->name);
    return node != MEMBERS_NONE || change->again ||
           members_find(running, change->name) != MEMBERS_NONE;
}

/* False with the reason in @why. */
static bool change_members(struct driver *driver, const Seqsync__Admin__MemberChange *change,
                           struct config *next, Seqsync__Admin__Answer *answer,
                           char why[MESSAGE_TEXT_MAX])
{
    struct driver_store *state = &driver->store;

    *next = *state->stored;
    if (!config_value_is_name(change->name)) {
        (void)snprintf(why, MESSAGE_TEXT_MAX,
                       "a node's name is at most 63 letters, digits, '.', '_' and '-'");
        return false;
    }
    if (!(change->remove ? remove_member(driver->config, change, next, why)
                         : add_member(change, next, why))) {
        return false;
    }
    const bool edits = next->member_count != state->stored->member_count;
    const bool writes =
        edits || state->invalid[0] != '\0' || (change->force && !state->forced && !change->again);
    answer->members->applied = !writes && !state->differs;
    if (!change->force && (edits || state->differs)) {
        list_fixed_jobs(driver, answer);
    }
    if (!writes || (answer->n_jobs > 0 && change->again)) {
        return true;
    }
    char *text = members_format(next, change->force);
    (void)snprintf(why, MESSAGE_TEXT_MAX, "out of memory");
    const bool valid = text != NULL && driver_check_members(next, text, why, MESSAGE_TEXT_MAX);
    if (valid && answer->n_jobs == 0) {
        store_write_members(state->client, text, state->revision);
    } else {
        free(text);
    }
    return valid;
}

static void answer_change(struct driver *driver, const Seqsync__Admin__MemberChange *change,
                          Seqsync__Admin__Answer *answer)
{
    const struct driver_store *state = &driver->store;
    char why[MESSAGE_TEXT_MAX] = "out of memory";
    uint32_t asker = 0;

    if (state->client == NULL) {
        answer_error(driver, answer, SEQSYNC_ERR_CONFIG,
                     "without [cluster] etcd, the member list is in each node's configuration",
                     "seqsyncd --init-cluster with the new list, then --install-node and a restart "
                     "on every node; or set up etcd (docs/cluster/operations.md)");
    } else if (!admin_port_asker(driver->admin_port, &asker)) {
        answer_error(driver, answer, SEQSYNC_ERR_NOT_PERMITTED,
                     "members cannot be changed over TCP, where the daemon cannot tell who asks",
                     "a node whose admin-endpoint is a Unix socket");
    } else if (state->view.outage[0] != '\0') {
        answer_error(driver, answer, SEQSYNC_ERR_TIMEOUT,
                     answer_text(driver, "etcd does not answer: %s", state->view.outage),
                     "repeat the command when etcd is back");
    } else if (state->view.full[0] != '\0') {
        answer_error(driver, answer, SEQSYNC_ERR_NO_CAPACITY,
                     answer_text(driver, "etcd is full: %s", state->view.full), "seqctl doctor");
    } else if (state->revision != 0 && !driver->closing) {
        struct config *next = malloc(sizeof(*next));
        if (next == NULL || !change_members(driver, change, next, answer, why)) {
            gateway_clean(why);
            answer_error(driver, answer, SEQSYNC_ERR_INVALID, why, SEE_HELP);
        } else if (!change->again) {
            log_msg(LOG_LEVEL_NOTICE, "user %u asks to %s member %s", asker,
                    change->remove ? "remove" : "add", change->name);
        }
        answer->members->accepted = true;
        free(next);
    }
}

void answer_members(struct driver *driver, const Seqsync__Admin__MemberChange *change,
                    Seqsync__Admin__Answer *answer)
{
    const struct config *running = driver->config;
    const struct config *stored = driver->store.client != NULL ? driver->store.stored : running;
    Seqsync__Admin__Members *members = answer_take(driver, sizeof(*members));
    Seqsync__Admin__Member **list = answer_take(
        driver, (running->member_count + stored->member_count) * sizeof(Seqsync__Admin__Member *));

    if (members == NULL || list == NULL) {
        return;
    }
    seqsync__admin__members__init(members);
    members->members = list;
    members->etcd = driver->store.client != NULL;
    answer->members = members;
    list_members(driver, members, running, stored, "leaving");
    if (stored != running) {
        list_members(driver, members, stored, running, "joining");
    }
    if (change != NULL) {
        answer_change(driver, change, answer);
    }
}
