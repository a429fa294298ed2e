#include "daemon/core/state/liveness.h"

#include "daemon/core/types/text.h"

#include <assert.h>
#include <stdio.h>
#include <string.h>

void liveness_init(struct liveness *liveness, uint32_t node, uint32_t node_count,
                   uint64_t silence_ns, uint64_t interval_ns)
{
    memset(liveness, 0, sizeof(*liveness));
    liveness->node = node;
    liveness->node_count = node_count;
    liveness->silence_ns = silence_ns;
    liveness->interval_ns = interval_ns;
    liveness->next_ns = UINT64_MAX;
    for (uint32_t i = 0; i < node_count; i++) {
        snprintf(liveness->peers[i].reason, sizeof(liveness->peers[i].reason),
                 "it has not connected yet");
    }
}

/* Whether it may hear us. A silent one may have taken us for silent, too, and wait for a word. */
static bool peer_is_pinged(const struct liveness_peer *peer)
{
    return peer->up || peer->silent;
}

static uint64_t peer_expiry_ns(const struct liveness *liveness, const struct liveness_peer *peer)
{
    return peer->up                ? peer->heard_ns + liveness->silence_ns
           : peer->awaited_ns != 0 ? peer->awaited_ns
                                   : UINT64_MAX;
}

/* When the peer must be pinged, or is lost. */
static uint64_t peer_due_ns(const struct liveness *liveness, const struct liveness_peer *peer)
{
    const uint64_t silent = peer_expiry_ns(liveness, peer);

    return silent < peer->ping_ns ? silent : peer->ping_ns;
}

static void look_ahead(struct liveness *liveness)
{
    liveness->next_ns = UINT64_MAX;
    for (uint32_t node = 0; node < liveness->node_count; node++) {
        const struct liveness_peer *peer = &liveness->peers[node];
        const uint64_t due = peer_is_pinged(peer) ? peer_due_ns(liveness, peer) : UINT64_MAX;
        liveness->next_ns = due < liveness->next_ns ? due : liveness->next_ns;
    }
}

void liveness_up(struct liveness *liveness, uint32_t node, uint64_t now_ns)
{
    struct liveness_peer *peer = &liveness->peers[node];

    assert(node < liveness->node_count && node != liveness->node);
    peer->up = true;
    peer->known = true;
    peer->silent = false;
    peer->awaited_ns = 0;
    peer->heard_ns = now_ns;
    peer->ping_ns = now_ns + liveness->interval_ns;
    peer->reason[0] = '\0';
    const uint64_t due = peer_due_ns(liveness, peer);
    liveness->next_ns = due < liveness->next_ns ? due : liveness->next_ns;
}

bool liveness_heard(struct liveness *liveness, uint32_t node, uint64_t now_ns)
{
    struct liveness_peer *peer = &liveness->peers[node];

    assert(node < liveness->node_count && node != liveness->node);
    if (peer->silent) {
        liveness_up(liveness, node, now_ns);
        return true;
    }
    if (peer->up) {
        peer->heard_ns = now_ns;
    }
    return false;
}

bool liveness_lost(struct liveness *liveness, uint32_t node, const char *how)
{
    struct liveness_peer *peer = &liveness->peers[node];
    const bool was_up = peer->up || peer->awaited_ns != 0;
    struct text text;

    assert(node < liveness->node_count && node != liveness->node);
    peer->up = false;
    peer->silent = false;
    peer->awaited_ns = 0;
    text_init(&text, peer->reason, sizeof(peer->reason));
    text_add(&text, "%s", how);
    return was_up;
}

uint32_t liveness_expire(struct liveness *liveness, uint64_t now_ns)
{
    for (uint32_t node = 0; now_ns >= liveness->next_ns && node < liveness->node_count; node++) {
        struct liveness_peer *peer = &liveness->peers[node];
        if (now_ns < peer_expiry_ns(liveness, peer)) {
            continue;
        }
        peer->up = false;
        peer->silent = true;
        peer->awaited_ns = 0;
        snprintf(peer->reason, sizeof(peer->reason), "it has been silent for %.1f s",
                 (double)(now_ns - peer->heard_ns) * 1e-9);
        look_ahead(liveness);
        return node;
    }
    return LIVENESS_NONE;
}

void liveness_await(struct liveness *liveness, uint32_t node, uint64_t ns)
{
    liveness->peers[node].awaited_ns = liveness->peers[node].heard_ns + ns;
    look_ahead(liveness);
}

uint32_t liveness_ping(struct liveness *liveness, uint64_t now_ns)
{
    if (now_ns < liveness->next_ns) {
        return LIVENESS_NONE;
    }
    for (; liveness->ping_from < liveness->node_count; liveness->ping_from++) {
        struct liveness_peer *peer = &liveness->peers[liveness->ping_from];
        if (peer_is_pinged(peer) && now_ns >= peer->ping_ns) {
            peer->ping_ns = now_ns + liveness->interval_ns;
            return liveness->ping_from++;
        }
    }
    liveness->ping_from = 0;
    look_ahead(liveness);
    return LIVENESS_NONE;
}

bool liveness_is_up(const struct liveness *liveness, uint32_t node)
{
    return node == liveness->node || liveness->peers[node].up;
}

uint64_t liveness_deadline_ns(const struct liveness *liveness)
{
    return liveness->next_ns;
}
