#include "daemon/cluster/control_log.h"

#include <assert.h>

void control_log_init(struct control_log *log, uint32_t node, uint32_t node_count,
                      const struct control_log_ops *ops, void *ctx)
{
    *log = (struct control_log){.ops = *ops, .ctx = ctx, .node = node, .node_count = node_count};
}

/* Gives the next index and tells everybody, ourselves included. */
void control_log_propose(struct control_log *log, const struct entry *proposal)
{
    struct entry entry = *proposal;

    entry.index = ++log->last_given;
    for (uint32_t node = 0; node < log->node_count; node++) {
        if (node != log->node) {
            log->ops.send(log->ctx, node, &entry);
        }
    }
    log->ops.committed(log->ctx, &entry);
}

void control_log_tell(struct control_log *log, uint32_t node, const struct entry *committed)
{
    struct entry entry = *committed;

    assert(node != log->node && log->last_given > 0);
    entry.index = log->last_given;
    entry.again = true;
    log->ops.send(log->ctx, node, &entry);
}

int control_log_receive(struct control_log *log, uint32_t node, const struct entry *entry)
{
    if (node != log->conductor || log->node == log->conductor) {
        return CONTROL_LOG_NOT_FROM_CONDUCTOR;
    }
    if (entry->index == 0) {
        return CONTROL_LOG_NOT_COMMITTED;
    }
    if (entry->again) {
        /* Where the log stands now: what this node missed before that is not counted as a gap. */
        log->last_index = entry->index > log->last_index ? entry->index : log->last_index;
        log->ops.committed(log->ctx, entry);
        return 0;
    }
    if (entry->index <= log->last_index) {
        return CONTROL_LOG_OLD;
    }
    log->gaps += entry->index - log->last_index - 1;
    log->last_index = entry->index;
    log->ops.committed(log->ctx, entry);
    return 0;
}

void control_log_restart(struct control_log *log)
{
    log->last_index = 0;
}

void control_log_follow(struct control_log *log, uint32_t conductor)
{
    if (conductor != log->conductor) {
        log->conductor = conductor;
        control_log_restart(log);
    }
}
