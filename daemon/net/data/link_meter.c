#include "daemon/net/data/link_meter.h"

#define EVEN_LEAST 0.6 /* of an even part: frames come in turns, not at once */

static double smaller(double a, double b)
{
    return a < b ? a : b;
}

/* That one of @users has of a port: its bytes among all. Where it has much less than it could, the
 * link itself is slow, and others took nothing from it: then an even part counts. */
static double part_of(uint64_t bytes, uint64_t all_bytes, double users)
{
    const double part = all_bytes > 0 ? (double)bytes / (double)all_bytes : 1;

    return part * users > EVEN_LEAST ? part : 1 / users;
}

static void advance(struct link_meter *meter, uint64_t now_ns)
{
    if (now_ns <= meter->now_ns) {
        return; /* stripes look at the clock each for itself */
    }
    if (meter->busy_count > 0) {
        meter->even_ns += (double)(now_ns - meter->now_ns) / meter->busy_count;
    }
    if (meter->busy_count > 1) {
        meter->shared_ns += (double)(now_ns - meter->now_ns);
    }
    meter->now_ns = now_ns;
}

static void count_up_to_now(const struct link_meter *meter, struct link_meter_peer *peer)
{
    peer->counted.ns = meter->now_ns;
    peer->counted.even_ns = meter->even_ns;
    peer->counted.shared_ns = meter->shared_ns;
    peer->counted.other_bytes = meter->left_bytes - peer->left_bytes;
}

void link_meter_begin(struct link_meter *meter, uint32_t node, uint32_t stripe, uint64_t now_ns)
{
    struct link_meter_peer *peer = &meter->peers[node];

    advance(meter, now_ns);
    if (peer->stripes == 0) {
        meter->busy_count++;
        peer->is_fresh = true;
        peer->run = (struct link_sample){.runs = 1};
        count_up_to_now(meter, peer);
    }
    peer->stripes |= UINT32_C(1) << stripe;
}

/* Were the port what held frames up, all of them would have gone at its rate, and others' in the
 * shared time no faster. If they were faster, it is this link that is slow, and they took nothing
 * from it. */
static double our_part(const struct link_sample *sample)
{
    const uint64_t all_bytes = sample->bytes + sample->other_bytes;

    if ((double)sample->other_bytes * sample->ns > (double)all_bytes * sample->shared_ns) {
        return 1;
    }
    return part_of(sample->bytes, all_bytes, sample->ns / sample->even_ns);
}

static uint64_t rate_of(const struct link_sample *sample, uint64_t round_ns)
{
    const double ours = our_part(sample);
    const double part = smaller(ours, sample->receiver_ns / sample->ns);
    const double ways = smaller((double)sample->runs * (double)round_ns, sample->ns / 2);

    return (uint64_t)(1e9 * (double)sample->bytes / (part * (sample->ns - ways)));
}

static void sample_add(struct link_meter_peer *peer, const struct link_sample *run)
{
    struct link_sample *sample = &peer->sample;

    sample->ns += run->ns;
    sample->even_ns += run->even_ns;
    sample->shared_ns += run->shared_ns;
    sample->receiver_ns += run->receiver_ns;
    sample->bytes += run->bytes;
    sample->other_bytes += run->other_bytes;
    sample->runs += run->runs;
    if (sample->ns > 0 &&
        (sample->bytes >= LINK_METER_SAMPLE_BYTES || sample->ns >= LINK_METER_SAMPLE_NS)) {
        peer->rates[peer->rate_count++ % LINK_METER_SAMPLES] = rate_of(sample, peer->round_ns);
        *sample = (struct link_sample){0};
    }
}

void link_meter_leave(struct link_meter *meter, uint32_t node, uint64_t bytes)
{
    meter->left_bytes += bytes;
    meter->peers[node].left_bytes += bytes;
}

void link_meter_acknowledge(struct link_meter *meter, uint32_t node, uint64_t bytes, uint32_t part,
                            uint64_t now_ns)
{
    struct link_meter_peer *peer = &meter->peers[node];
    struct link_sample *run = &peer->run;

    advance(meter, now_ns);
    if (peer->stripes == 0) {
        return;
    }
    const double ns = (double)(meter->now_ns - peer->counted.ns);
    run->ns += ns;
    run->even_ns += meter->even_ns - peer->counted.even_ns;
    run->shared_ns += meter->shared_ns - peer->counted.shared_ns;
    /* What a receiver took since it acknowledged something of an earlier run is no news. */
    run->receiver_ns += peer->is_fresh ? ns : ns * part / LINK_METER_ALONE;
    run->bytes += bytes;
    run->other_bytes += meter->left_bytes - peer->left_bytes - peer->counted.other_bytes;
    peer->is_fresh = false;
    count_up_to_now(meter, peer);
    if (run->bytes >= LINK_METER_RUN_BYTES || run->ns >= LINK_METER_RUN_NS) {
        sample_add(peer, run);
        *run = (struct link_sample){0};
    }
}

void link_meter_end(struct link_meter *meter, uint32_t node, uint32_t stripe, uint64_t now_ns)
{
    struct link_meter_peer *peer = &meter->peers[node];
    const uint32_t before = peer->stripes;

    advance(meter, now_ns);
    peer->stripes &= ~(UINT32_C(1) << stripe);
    meter->busy_count -= before != 0 && peer->stripes == 0;
}

void link_meter_receive(struct link_meter *meter, uint32_t node, uint32_t bytes)
{
    /* One more, so that an empty frame is heard, too. */
    meter->peers[node].received += (uint64_t)bytes + 1;
    meter->received += (uint64_t)bytes + 1;
    meter->peers[node].heard = meter->received;
}

uint8_t link_meter_part(struct link_meter *meter, uint32_t node, uint32_t node_count)
{
    struct link_meter_peer *peer = &meter->peers[node];
    uint32_t users = 1;

    for (uint32_t other = 0; other < node_count; other++) {
        users += other != node && meter->peers[other].heard > peer->told;
    }
    const double part =
        LINK_METER_ALONE * part_of(peer->received, meter->received - peer->told, users);
    peer->received = 0;
    peer->told = meter->received;
    return part > 1 ? (uint8_t)part : 1;
}

void link_meter_round(struct link_meter *meter, uint32_t node, uint64_t round_ns)
{
    struct link_meter_peer *peer = &meter->peers[node];

    if (round_ns == peer->round_last_ns) {
        return;
    }
    /* The shortest one had least in its way; it is forgotten slowly. */
    const uint64_t known = peer->round_ns + peer->round_ns / 8;
    peer->round_last_ns = round_ns;
    peer->round_ns = peer->round_ns == 0 || round_ns < known ? round_ns : known;
}

/* The upper quartile: what holds up one of the ends makes a link look slower than it is, and only
 * seldom faster. */
struct link_speed link_meter_speed(const struct link_meter *meter, uint32_t node)
{
    const struct link_meter_peer *peer = &meter->peers[node];
    const uint32_t count =
        peer->rate_count < LINK_METER_SAMPLES ? peer->rate_count : LINK_METER_SAMPLES;
    uint64_t rates[LINK_METER_SAMPLES] = {0};

    for (uint32_t i = 0; i < count; i++) {
        uint32_t at = i;
        for (; at > 0 && rates[at - 1] > peer->rates[i]; at--) {
            rates[at] = rates[at - 1];
        }
        rates[at] = peer->rates[i];
    }
    return (struct link_speed){.bytes_per_second = rates[count * 3 / 4],
                               .round_ns = peer->round_ns};
}
