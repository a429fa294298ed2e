/*
 * Links between a job's nodes: what ranks tell of them with each commit, and what plans are told.
 */
#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/job/planning/planning.h"

#include <string.h>

#define LOOKS_MAX 64 /* links that a rank looks at to find news */

/* False if nothing is known of it yet. */
static bool measure(const struct job *job, uint32_t node, uint64_t round_ns,
                    struct link_figure *ret)
{
    const struct link_speed speed = bulk_link_speed(job->host->bulk, node, round_ns);
    const uint64_t rate = speed.bytes_per_second / 1000, latency = speed.round_ns / 2000;

    *ret = (struct link_figure){.to = (uint16_t)node,
                                .from = (uint16_t)job->host->node,
                                .rate = rate < UINT32_MAX ? (uint32_t)rate : UINT32_MAX,
                                .latency = latency < UINT16_MAX ? (uint32_t)latency : UINT16_MAX};
    return rate > 0;
}

struct link_report job_tell_link(struct job *job, job_round_fn *round_ns, void *ctx)
{
    struct link_figure figure, told = {.rate = 0};
    uint32_t turn = job->link_turn, told_turn = turn;
    bool is_news = false;

    for (uint32_t i = 0; i < job->member_count && i < LOOKS_MAX && !is_news; i++) {
        turn = (turn + 1) % job->member_count;
        const uint32_t node = job->members[turn];
        if (node == job->host->node || !measure(job, node, round_ns(ctx, node), &figure)) {
            continue;
        }
        is_news = links_is_news(&job->link_speeds, &figure);
        if (is_news || told.rate == 0) {
            told = figure;
            told_turn = turn;
        }
    }
    job->link_turn = told.rate > 0 ? told_turn : turn;
    return (struct link_report){
        .rate = told.rate, .node = told.to, .latency = (uint16_t)told.latency};
}

void job_links_observe(struct job *job, const struct rank_report *reports)
{
    struct links *links = &job->link_speeds;

    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        const struct link_report *report = &reports[rank].link;
        const struct link_figure figure = {.to = report->node,
                                           .from = (uint16_t)job->rank_nodes[rank],
                                           .rate = report->rate,
                                           .latency = report->latency};
        /* Its node made it up if it cannot be: then all ignore it. */
        if (figure.rate > 0 && figure.to != figure.from && job_member_of(job, figure.to) >= 0) {
            links_observe(links, &figure);
        }
    }
    if (links_settle(links)) {
        job->seen.link_rate = 1e3 * links->mean.rate;
        job->seen.latency = 1e-6 * links->mean.latency;
        job->seen.links = links_are_uneven(links) ? links->version : 0;
    }
}

/* ---- for a plan ---- */

int plan_order_copy_links(struct plan_order *order)
{
    const struct links *links = &order->job->link_speeds;
    const int r = links_init(&order->links, order->job->member_count);

    if (r == 0) {
        struct link *items = order->links.items;
        order->links = *links;
        order->links.items = items;
        memcpy(items, links->items, links->count * sizeof(*items));
    }
    return err_trace(r);
}

int plan_order_fill_links(struct plan_order *order)
{
    const size_t pairs = (size_t)order->input.node_count * order->input.node_count;

    if (order->links.items == NULL || order->bandwidths != NULL) {
        return 0;
    }
    order->bandwidths = vec_new(2 * pairs, sizeof(double));
    if (order->bandwidths == NULL) {
        return err_origin(-ENOMEM);
    }
    order->latencies = order->bandwidths + pairs;
    links_fill(&order->links, order->input.node_count, order->bandwidths, order->latencies);
    return 0;
}

void plan_order_free_links(struct plan_order *order)
{
    links_deinit(&order->links);
    free(order->bandwidths);
    order->bandwidths = NULL;
    order->latencies = NULL;
}
