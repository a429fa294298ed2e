/* Says at the coordinator whom a run waits for. */
#include "daemon/core/types/text.h"
#include "daemon/driver/driver_private.h"

#include <stdio.h>

static void name_ranks(const struct driver *driver, const struct run *run,
                       const struct job_view *view, const struct rank_set *ranks, struct text *text)
{
    const char *hosts[SEQSYNC_NODES_MAX] = {NULL};
    uint16_t nodes[SEQSYNC_RANKS_MAX] = {0};

    for (uint32_t rank = 0; rank < run->world_size; rank++) {
        nodes[rank] = (uint16_t)view->ranks[rank].node;
        if (rank_set_has(ranks, rank)) {
            hosts[nodes[rank]] = runs_host(driver, run, view, rank);
        }
    }
    text_ranks_at(text, ranks, &(struct roster){hosts, nodes, run->world_size});
}

/* The reports of such a node are outdated, and its silence is a problem of its own. */
static bool lacks_a_node(const struct driver *driver, const struct job_view *view)
{
    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        if (!notes_is_heard(driver, view->ranks[rank].node)) {
            return true;
        }
    }
    return false;
}

static const struct job_note *find_port_problem(const struct driver *driver, uint64_t job)
{
    for (uint32_t node = 0; node < driver->node_count; node++) {
        const struct job_note *note = notes_find(&driver->notes.peers[node].jobs, job);
        if (note != NULL && note->cause == NOTE_PORT) {
            return note;
        }
    }
    return NULL;
}

bool notes_judge_run(const struct driver *driver, const struct run *run,
                     const struct job_view *view, struct job_note *ret)
{
    static const char *const causes[] = {
        [RUN_UNKNOWN] = "an unknown cause, since no rank is known to be late",
        [RUN_BEHIND] = " (missing from a collective)",
        [RUN_SILENT] = " (silent: frozen, or holding Python's interpreter lock)",
        [RUN_STOPPED] = " (stopped by a signal or a debugger)",
        [RUN_ALL_SILENT] = "all its ranks, which are silent",
        [RUN_ALL_STOPPED] = "all its ranks, which are stopped",
    };
    struct run_verdict verdict;
    struct text text;

    run_judge(run->ranks, run->world_size, &verdict);
    if ((verdict.cause == RUN_UNKNOWN && !verdict.stalled) || lacks_a_node(driver, view)) {
        return false;
    }
    *ret = (struct job_note){.job = view->id,
                             .ns = verdict.still_ns,
                             .rank = -1,
                             .overdue = verdict.stalled,
                             .cause = verdict.cause == RUN_ALL_STOPPED ? NOTE_STOPPED : NOTE_RANKS};
    snprintf(ret->name, sizeof(ret->name), "%s", view->name);
    text_init(&text, ret->text, sizeof(ret->text));
    const struct job_note *port = find_port_problem(driver, view->id);
    if (port != NULL && verdict.cause != RUN_ALL_STOPPED) {
        text_add(&text, "%s", port->text);
        return true;
    }
    /* Silent ranks that do run still have the deadlines of their library. */
    ret->suspended = verdict.cause == RUN_ALL_STOPPED || verdict.cause == RUN_ALL_SILENT;
    if (rank_set_count(&verdict.late) > 0) {
        name_ranks(driver, run, view, &verdict.late, &text);
    }
    if (rank_set_count(&verdict.late) == 1) {
        ret->rank = (int32_t)rank_set_next(&verdict.late, 0);
    }
    text_add(&text, "%s", causes[verdict.cause]);
    return true;
}
