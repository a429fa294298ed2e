/* What stripes see of links, told to the meter that they share. */
#include "daemon/net/data/bulk_private.h"

void stripe_meter_begin(struct stripe *stripe, uint32_t node, uint64_t now_ns)
{
    struct bulk *bulk = stripe->bulk;

    pthread_mutex_lock(&bulk->meter_lock);
    link_meter_begin(&bulk->meter, node, stripe->index, now_ns);
    pthread_mutex_unlock(&bulk->meter_lock);
}

void stripe_meter_leave(struct stripe *stripe, const struct bulk_slot *slot)
{
    const struct stripe_peer *peer = loop_owner(slot->window, struct stripe_peer, window);
    struct bulk *bulk = stripe->bulk;

    pthread_mutex_lock(&bulk->meter_lock);
    link_meter_leave(&bulk->meter, (uint32_t)(peer - stripe->peers), slot->held_bytes);
    pthread_mutex_unlock(&bulk->meter_lock);
}

void stripe_meter_take(struct stripe *stripe, uint32_t node, uint64_t bytes, uint32_t part,
                       uint64_t now_ns)
{
    struct bulk *bulk = stripe->bulk;

    pthread_mutex_lock(&bulk->meter_lock);
    if (bytes > 0) {
        link_meter_acknowledge(&bulk->meter, node, bytes, part, now_ns);
        const struct link_speed speed = link_meter_speed(&bulk->meter, node);
        window_set_speed(&stripe->peers[node].window, speed.bytes_per_second, now_ns);
    }
    if (window_under_way(&stripe->peers[node].window) == 0) {
        link_meter_end(&bulk->meter, node, stripe->index, now_ns);
    }
    pthread_mutex_unlock(&bulk->meter_lock);
}

void stripe_meter_receive(struct stripe *stripe, const struct bulk_header *header)
{
    struct bulk *bulk = stripe->bulk;

    pthread_mutex_lock(&bulk->meter_lock);
    link_meter_receive(&bulk->meter, header->node, header->length);
    pthread_mutex_unlock(&bulk->meter_lock);
}

uint8_t stripe_meter_part(struct stripe *stripe, uint32_t node)
{
    struct bulk *bulk = stripe->bulk;

    pthread_mutex_lock(&bulk->meter_lock);
    const uint8_t part = link_meter_part(&bulk->meter, node, bulk->config.node_count);
    pthread_mutex_unlock(&bulk->meter_lock);
    return part;
}
