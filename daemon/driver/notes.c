/* Sends and keeps notes, and watches the data ports. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/core/types/text.h"
#include "daemon/driver/driver_private.h"
#include "daemon/host/config_value.h"
#include "daemon/host/log.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Peers send a heartbeat to each data port at least once a second. Silence is counted in ticks, so
 * that time in which this daemon was suspended does not count. */
#define SILENT_TICKS 10
#define SILENT_NS (2500 * LOOP_NS_PER_MS) /* beyond two pings; well below the ticks */

/* ---- data ports ---- */

/* Our stripes that the data of @node does not reach, as bits. */
static uint32_t silent_stripes(const struct driver *driver, uint32_t node)
{
    uint32_t stripes = 0;

    for (uint32_t i = 0; i < WIRE_BULK_STRIPES_MAX; i++) {
        stripes |= (uint32_t)(driver->notes.peers[node].silent[i] >= SILENT_TICKS) << i;
    }
    return stripes;
}

static bool peer_is_up(const struct driver *driver, uint32_t node)
{
    struct peer_view peer;

    engine_peer(driver->engine, node, &peer);
    return peer.up;
}

bool notes_is_silent(const struct driver *driver, uint32_t node)
{
    struct peer_view peer;

    engine_peer(driver->engine, node, &peer);
    return peer.up && peer.silent_ns > 2 * driver->config->ping_ns + SILENT_NS;
}

bool notes_is_heard(const struct driver *driver, uint32_t node)
{
    return peer_is_up(driver, node) && !notes_is_silent(driver, node);
}

bool notes_port_problem(const struct driver *driver, uint32_t node, bool inbound, char *ret,
                        size_t size)
{
    const uint32_t to = inbound ? driver->node : node;
    const uint32_t stripes =
        inbound ? silent_stripes(driver, node) : driver->notes.peers[node].unreachable;
    const bool one = (stripes & (stripes - 1)) == 0;
    const char *comma = "";
    struct text text;

    text_init(&text, ret, size);
    if (stripes == 0 || !peer_is_up(driver, node)) {
        return false;
    }
    text_add(&text, "data port%s ", one ? "" : "s");
    for (uint32_t i = 0; i < WIRE_BULK_STRIPES_MAX; i++) {
        char endpoint[CONFIG_TEXT_MAX];
        if ((stripes >> i & 1) != 0 &&
            config_value_stripe(driver->config->members[to].bulk_endpoint, i, endpoint,
                                sizeof(endpoint))) {
            const bool tcp = strncmp(endpoint, "tcp://", 6) == 0;
            text_add(&text, "%s%s", comma, tcp ? strrchr(endpoint, ':') + 1 : endpoint);
            comma = ", ";
        }
    }
    text_add(&text, " of %s %s unreachable from %s", driver->names[to], one ? "is" : "are",
             driver->names[inbound ? node : driver->node]);
    return true;
}

static void watch_ports(struct driver *driver, uint32_t node)
{
    struct peer_notes *peer = &driver->notes.peers[node];
    const uint32_t before = silent_stripes(driver, node);
    const uint32_t unheard = bulk_take_unheard(driver->bulk, node);
    const bool up = notes_is_heard(driver, node);
    char problem[MESSAGE_TEXT_MAX];

    for (uint32_t i = 0; i < WIRE_BULK_STRIPES_MAX; i++) {
        const bool silent = up && (unheard >> i & 1) != 0;
        peer->silent[i] =
            silent ? (uint8_t)(peer->silent[i] + (peer->silent[i] < SILENT_TICKS)) : 0;
    }
    if (silent_stripes(driver, node) == before || !up) {
        return;
    }
    if (notes_port_problem(driver, node, /* inbound= */ true, problem, sizeof(problem))) {
        log_msg(LOG_LEVEL_WARNING, "%s", problem);
    } else {
        log_msg(LOG_LEVEL_NOTICE, "data from %s arrives again", driver->names[node]);
    }
}

/* ---- messages ---- */

/* Replaces @notes by @count zeroed ones; by none without memory. */
static void resize(struct job_notes *notes, uint32_t count)
{
    free(notes->items);
    notes->items = count > 0 ? calloc(count, sizeof(*notes->items)) : NULL;
    notes->count = notes->items != NULL ? count : 0;
}

static void keep(struct job_notes *notes, const struct job_note *items, uint32_t count)
{
    resize(notes, count);
    if (notes->count > 0) {
        memcpy(notes->items, items, count * sizeof(*items));
    }
}

static void send_notes(struct driver *driver, uint32_t node, struct job_note *jobs, uint32_t count)
{
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    Seqsync__Peer__Notes notes = SEQSYNC__PEER__NOTES__INIT;
    Seqsync__Peer__JobNote items[WIRE_NOTES_MAX];
    Seqsync__Peer__JobNote *list[WIRE_NOTES_MAX];
    struct peer_notes *peer = &driver->notes.peers[node];

    count = count < WIRE_NOTES_MAX ? count : WIRE_NOTES_MAX;
    notes.unreachable = silent_stripes(driver, node);
    const bool empty = count == 0 && notes.unreachable == 0;
    if ((empty && !peer->told) || !peer_is_up(driver, node)) {
        return;
    }
    for (uint32_t i = 0; i < count; i++) {
        Seqsync__Peer__JobNote *to = list[i] = &items[i];
        seqsync__peer__job_note__init(to);
        to->job = jobs[i].job;
        to->ns = jobs[i].ns;
        to->step = jobs[i].step;
        to->cause = jobs[i].cause;
        to->rank = jobs[i].rank;
        to->min_ranks = jobs[i].min_ranks;
        to->generation = jobs[i].generation;
        to->reason = jobs[i].reason;
        to->overdue = jobs[i].overdue;
        to->suspended = jobs[i].suspended;
        to->suspended_ns = jobs[i].suspended_ns;
        to->text = jobs[i].text;
        to->name = jobs[i].name;
        to->slurm_name = jobs[i].slurm_name;
        to->uid = jobs[i].uid;
        to->world_size = jobs[i].world_size;
        to->node_count = jobs[i].node_count;
        to->missing.data = (uint8_t *)jobs[i].missing.words;
        to->missing.len = (jobs[i].world_size + 7) / 8;
    }
    notes.jobs = list;
    notes.n_jobs = count;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_NOTES;
    message.notes = &notes;
    peer->told = peer_port_send(driver->peer_port, node, &message) != 0 || !empty;
}

static void feed_cancel(struct driver *driver, const char *job, uint32_t uid, uint32_t node)
{
    driver_feed(driver, &(struct event){.kind = EVENT_CANCEL,
                                        .now_ns = driver_now(driver),
                                        .cancel = {.job = job, .uid = uid, .node = node}});
}

/* If it is not sent, the coordinator is lost: that ends every job, and it tells of new ones when it
 * is back. */
static void tell_coordinator(struct driver *driver, Seqsync__Peer__Notes *notes)
{
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;

    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_NOTES;
    message.notes = notes;
    if (!driver_conducts(driver)) {
        (void)peer_port_send(driver->peer_port, driver->log.conductor, &message);
    }
}

void notes_cancel(struct driver *driver, char *job, uint32_t uid)
{
    Seqsync__Peer__Notes notes = SEQSYNC__PEER__NOTES__INIT;
    Seqsync__Peer__Cancel cancel = SEQSYNC__PEER__CANCEL__INIT;

    feed_cancel(driver, job, uid, driver->node);
    cancel.job = job;
    cancel.uid = uid;
    notes.cancel = &cancel;
    tell_coordinator(driver, &notes);
}

void notes_follow(struct driver *driver)
{
    Seqsync__Peer__Notes notes = SEQSYNC__PEER__NOTES__INIT;

    resize(&driver->notes.verdicts, 0);
    for (uint32_t node = 0; node < driver->node_count; node++) {
        resize(&driver->notes.peers[node].jobs, 0);
    }
    notes.follows = true;
    tell_coordinator(driver, &notes);
}

void notes_receive(struct driver *driver, uint32_t node, const Seqsync__Peer__Notes *message)
{
    struct peer_notes *peer = &driver->notes.peers[node];
    struct job_notes *notes = node == driver->log.conductor ? &driver->notes.verdicts : &peer->jobs;

    if (message->cancel != NULL) {
        feed_cancel(driver, message->cancel->job, message->cancel->uid, node);
        return;
    }
    if (message->run != NULL) {
        runs_receive(driver, node, message->run);
        return;
    }
    if (message->follows) {
        driver_feed(driver, &(struct event){.kind = EVENT_FOLLOWER,
                                            .now_ns = driver_now(driver),
                                            .peer = {.node = node, .text = ""}});
        return;
    }
    peer->unreachable = message->unreachable;
    resize(notes, (uint32_t)message->n_jobs);
    for (uint32_t i = 0; i < notes->count; i++) {
        const Seqsync__Peer__JobNote *from = message->jobs[i];
        struct job_note *to = &notes->items[i];
        *to = (struct job_note){.job = from->job,
                                .ns = from->ns,
                                .step = from->step,
                                .cause = from->cause,
                                .rank = from->rank,
                                .min_ranks = from->min_ranks,
                                .generation = from->generation,
                                .overdue = from->overdue,
                                .suspended = from->suspended,
                                .suspended_ns = from->suspended_ns,
                                .uid = from->uid,
                                .world_size = from->world_size,
                                .node_count = from->node_count};
        snprintf(to->text, sizeof(to->text), "%s", from->text);
        snprintf(to->reason, sizeof(to->reason), "%s", from->reason);
        snprintf(to->name, sizeof(to->name), "%s", from->name);
        snprintf(to->slurm_name, sizeof(to->slurm_name), "%s", from->slurm_name);
        if (from->missing.len > 0) {
            memcpy(to->missing.words, from->missing.data, from->missing.len);
        }
    }
    if (node == driver->log.conductor) {
        notes_pause_deadlines(driver);
    }
}

void notes_forget(struct driver *driver, uint32_t node)
{
    struct peer_notes *peer = &driver->notes.peers[node];

    resize(&peer->jobs, 0);
    *peer = (struct peer_notes){.told = peer->told};
    if (node == driver->log.conductor) {
        resize(&driver->notes.verdicts, 0);
    }
}

/* ---- the timer ---- */

static bool is_stalled(const struct job_notes *verdicts, uint64_t job)
{
    const struct job_note *note = notes_find(verdicts, job);

    return note != NULL && note->overdue;
}

static void log_changes(const struct driver *driver, const struct job_notes *now)
{
    const struct job_notes *before = &driver->notes.verdicts;
    char line[2 * MESSAGE_TEXT_MAX];

    for (uint32_t i = 0; i < now->count; i++) {
        const struct job_note *note = &now->items[i];
        if (note->overdue && !is_stalled(before, note->job)) {
            (void)snprintf(line, sizeof(line), "job %s is stalled: it waits for %s", note->name,
                           note->text);
            log_job(LOG_LEVEL_WARNING, note->name, note->rank, line);
        }
    }
    for (uint32_t i = 0; i < before->count; i++) {
        const struct job_note *note = &before->items[i];
        if (note->overdue && !is_stalled(now, note->job)) {
            (void)snprintf(line, sizeof(line), "job %s is no longer stalled", note->name);
            log_job(LOG_LEVEL_NOTICE, note->name, -1, line);
        }
    }
}

static void on_tick(uv_timer_t *timer)
{
    struct driver *driver = timer->data;
    struct job_note jobs[ENGINE_JOBS_MAX];

    if (driver->closing) {
        return;
    }
    /* The engine's clock only advances with events. */
    driver_feed(driver, &(struct event){.kind = EVENT_TICK, .now_ns = driver_now(driver)});
    for (uint32_t node = 0; node < driver->node_count; node++) {
        if (node == driver->node) {
            continue;
        }
        watch_ports(driver, node);
        if (!peer_is_up(driver, node)) {
            /* Its name may have been looked up meanwhile. */
            handshakes_expect(driver->handshakes, peer_port_address(driver->peer_port, node));
            notes_forget(driver, node);
        }
    }
    const uint64_t tick_ns = driver_now(driver) - driver->notes.ticked_ns;
    driver->notes.ticked_ns += tick_ns;
    driver->notes.ticks++;
    runs_tick(driver);
    uint32_t count = notes_report(driver, jobs);
    if (driver_conducts(driver)) {
        keep(&driver->notes.peers[driver->node].jobs, jobs, count);
        count = notes_judge(driver, tick_ns, jobs);
        log_changes(driver, &(struct job_notes){.items = jobs, .count = count});
        keep(&driver->notes.verdicts, jobs, count);
        notes_pause_deadlines(driver);
    }
    for (uint32_t node = 0; node < driver->node_count; node++) {
        if (node != driver->node) {
            send_notes(driver, node, jobs,
                       node == driver->log.conductor || driver_conducts(driver) ? count : 0);
        }
    }
}

void notes_open(struct driver *driver)
{
    uv_timer_init(driver->loop, &driver->notes.timer);
    driver->notes.timer.data = driver;
    driver->notes.ticked_ns = driver_now(driver);
    uv_timer_start(&driver->notes.timer, on_tick, NOTES_TICK_MS, NOTES_TICK_MS);
}

void notes_close(struct driver *driver)
{
    for (uint32_t node = 0; node < driver->node_count; node++) {
        notes_forget(driver, node);
    }
    runs_close(driver);
    uv_close((uv_handle_t *)&driver->notes.timer, NULL);
}
