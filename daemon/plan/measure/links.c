#include "daemon/plan/measure/links.h"

#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"

#define VOTES 3
#define LATENCY_LEAST 200 /* us: a difference below that is none */

int links_init(struct links *links, uint32_t node_count)
{
    const uint64_t pairs = (uint64_t)node_count * (node_count - 1);
    const uint32_t capacity = pairs < LINKS_MAX ? (uint32_t)pairs : LINKS_MAX;

    *links =
        (struct links){.items = vec_new(capacity, sizeof(*links->items)), .capacity = capacity};
    return links->items != NULL ? 0 : err_origin(-ENOMEM);
}

void links_deinit(struct links *links)
{
    free(links->items);
    *links = (struct links){0};
}

static uint32_t key_of(uint32_t to, uint32_t from)
{
    return to << 16 | from;
}

/* The first link that is not before this one. */
static uint32_t place_of(const struct links *links, uint32_t to, uint32_t from)
{
    uint32_t first = 0, end = links->count;

    while (first < end) {
        const uint32_t middle = (first + end) / 2;
        const struct link_figure *told = &links->items[middle].told;
        if (key_of(told->to, told->from) < key_of(to, from)) {
            first = middle + 1;
        } else {
            end = middle;
        }
    }
    return first;
}

const struct link *links_find(const struct links *links, uint32_t to, uint32_t from)
{
    const uint32_t at = place_of(links, to, from);
    const struct link *link = &links->items[at];

    return at < links->count && link->told.to == to && link->told.from == from ? link : NULL;
}

/* By more than a half, or a latency that matters by more than twice. */
static bool differ(const struct link_figure *a, const struct link_figure *b)
{
    const uint64_t slow = a->rate < b->rate ? a->rate : b->rate;
    const uint64_t fast = a->rate < b->rate ? b->rate : a->rate;
    const uint64_t near = a->latency < b->latency ? a->latency : b->latency;
    const uint64_t far = a->latency < b->latency ? b->latency : a->latency;

    return 2 * fast > 3 * slow || (far > 2 * near && far - near > LATENCY_LEAST);
}

/* Whether there is room for a link that is not known. Only the slowest have it once there are too
 * many, and what links vary by makes none of them slow: they would replace each other for ever. */
static bool has_room(const struct links *links, const struct link_figure *figure)
{
    return links->count < links->capacity ||
           3 * (uint64_t)figure->rate < 2 * (uint64_t)links->told_most;
}

bool links_is_news(const struct links *links, const struct link_figure *figure)
{
    const struct link *link = links_find(links, figure->to, figure->from);

    if (link == NULL) {
        return has_room(links, figure);
    }
    return link->adopted.rate > 0 && differ(figure, &link->adopted);
}

/* ---- what is told ---- */

static void drop_fastest(struct links *links)
{
    uint32_t fastest = 0;

    for (uint32_t i = 1; i < links->count; i++) {
        fastest = links->items[i].told.rate > links->items[fastest].told.rate ? i : fastest;
    }
    links->count--;
    memmove(&links->items[fastest], &links->items[fastest + 1],
            (links->count - fastest) * sizeof(links->items[0]));
}

static void add(struct links *links, const struct link_figure *figure)
{
    if (!has_room(links, figure)) {
        return;
    }
    if (links->count == links->capacity) {
        drop_fastest(links);
    }
    const uint32_t at = place_of(links, figure->to, figure->from);
    memmove(&links->items[at + 1], &links->items[at],
            (links->count - at) * sizeof(links->items[0]));
    links->items[at] = (struct link){.told = *figure};
    links->count++;
}

void links_observe(struct links *links, const struct link_figure *figure)
{
    const uint32_t at = place_of(links, figure->to, figure->from);

    if (links->capacity == 0) {
        return;
    }
    if (links_find(links, figure->to, figure->from) == NULL) {
        add(links, figure);
        return;
    }
    struct link *link = &links->items[at];
    link->told = *figure;
    if (!differ(figure, &link->adopted)) {
        link->votes = 0;
    } else if (link->votes == 0 || link->voted != links->steps) {
        link->votes++;
        link->voted = links->steps;
    }
}

/* ---- what plans use ---- */

static void adopt(struct links *links)
{
    uint64_t rates = 0, latencies = 0;

    links->slowest = UINT32_MAX;
    links->fastest = 0;
    for (uint32_t i = 0; i < links->count; i++) {
        struct link *link = &links->items[i];
        link->adopted = link->told;
        link->votes = 0;
        rates += link->told.rate;
        latencies += link->told.latency;
        links->slowest = link->told.rate < links->slowest ? link->told.rate : links->slowest;
        links->fastest = link->told.rate > links->fastest ? link->told.rate : links->fastest;
    }
    const struct link_figure mean = {.rate = (uint32_t)(rates / links->count),
                                     .latency = (uint32_t)(latencies / links->count)};
    /* Where links are alike, this is all that plans see of them. */
    if (differ(&mean, &links->mean)) {
        links->mean = mean;
    }
    links->version++;
}

bool links_settle(struct links *links)
{
    bool is_news = false;

    links->steps++;
    links->told_most = 0;
    for (uint32_t i = 0; i < links->count; i++) {
        const struct link *link = &links->items[i];
        links->told_most = link->told.rate > links->told_most ? link->told.rate : links->told_most;
        is_news |= link->adopted.rate == 0 || link->votes >= VOTES;
    }
    if (!is_news || links->steps % LINKS_TURN != 0) {
        return false;
    }
    adopt(links);
    return true;
}

void links_fill(const struct links *links, uint32_t node_count, double *bandwidths,
                double *latencies)
{
    for (uint32_t i = 0; i < node_count * node_count; i++) {
        bandwidths[i] = 1e3 * links->fastest;
        latencies[i] = 1e-6 * links->mean.latency;
    }
    for (uint32_t i = 0; i < links->count; i++) {
        const struct link_figure *adopted = &links->items[i].adopted;
        const uint32_t at = adopted->to * node_count + adopted->from;
        if (adopted->rate > 0) {
            bandwidths[at] = 1e3 * adopted->rate;
            latencies[at] = 1e-6 * adopted->latency;
        }
    }
}
