/* Answers for seqctl, made from what the engine and the jobs know at this moment. Only cancel
 * and a change of members change anything. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/answer.h"
#include "daemon/host/log.h"

#include <seqsync/status.h>
#include <seqsync/version.h>
#include <stdio.h>
#include <string.h>

#define PROBLEMS_MAX (2 * SEQSYNC_NODES_MAX + ANSWER_JOBS_MAX)
#define WAITING_SECONDS                                                                            \
    10 /* of an elastic job between two generations, before that is a problem                      \
        */
#define VACANT_NS (5000 * LOOP_NS_PER_MS)        /* longer than an election */
#define DAMAGE_TOLD_NS (600000 * LOOP_NS_PER_MS) /* as a problem, since it was first seen */
/* ---- nodes ---- */

/* What the running jobs have on one node. */
struct node_load {
    uint32_t workers;
    uint64_t tokens;
};

static void node_loads(const struct driver *driver, struct node_load loads[SEQSYNC_NODES_MAX])
{
    struct job_view views[ANSWER_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);

    for (uint32_t i = 0; i < count; i++) {
        for (uint32_t rank = 0; views[i].state == JOB_RUNNING && rank < views[i].rank_count;
             rank++) {
            const struct rank_view *from = &views[i].ranks[rank];
            loads[from->node].workers++;
            loads[from->node].tokens += (uint64_t)from->report.tokens;
        }
    }
}

static Seqsync__Admin__Node *answer_node(struct driver *driver, uint32_t node,
                                         const struct node_load *load)
{
    Seqsync__Admin__Node *to = answer_take(driver, sizeof(*to));
    const bool self = node == driver->node;
    struct peer_view peer = {.up = true, .silent_ns = 0, .reason = ""};

    if (to == NULL) {
        return NULL;
    }
    if (!self) {
        engine_peer(driver->engine, node, &peer);
    }
    seqsync__admin__node__init(to);
    to->name = answer_text(driver, "%s", driver->names[node]);
    to->state = answer_text(driver, "%s", peer.up ? "up" : "down");
    to->role = answer_text(driver, "%s", node == driver->log.conductor ? "conductor" : "-");
    to->self = self;
    to->endpoint = answer_text(driver, "%s", driver->config->members[node].endpoint);
    to->silent_ns = peer.silent_ns;
    to->arena_bytes = self ? driver->quota.used_bytes : 0;
    to->arena_limit_bytes = self ? driver->quota.limit_bytes : 0;
    to->version = answer_text(
        driver, "%s", self ? SEQSYNC_VERSION_STRING : peer_port_version(driver->peer_port, node));
    to->rtt_ns = self ? 0 : peer_port_rtt_ns(driver->peer_port, node);
    to->bytes_per_second =
        self ? 0 : (double)bulk_link_speed(driver->bulk, node, to->rtt_ns).bytes_per_second;
    const char *why = self || peer.up ? "" : peer_port_reason(driver->peer_port, node);
    to->reason = answer_text(driver, "%s", why[0] != '\0' ? why : peer.reason);
    char out[MESSAGE_TEXT_MAX / 2], in[MESSAGE_TEXT_MAX / 2 - 2];
    const bool blocked_out =
        notes_port_problem(driver, node, /* inbound= */ false, out, sizeof(out));
    const bool blocked_in = notes_port_problem(driver, node, /* inbound= */ true, in, sizeof(in));
    to->data_problem =
        answer_text(driver, "%s%s%s", out, blocked_out && blocked_in ? "; " : "", in);
    to->workers = load->workers;
    to->tokens = load->tokens;
    return to;
}

static void answer_nodes(struct driver *driver, Seqsync__Admin__Answer *answer)
{
    struct node_load loads[SEQSYNC_NODES_MAX] = {{.workers = 0}};

    node_loads(driver, loads);
    answer->nodes = answer_take(driver, driver->node_count * sizeof(void *));
    for (uint32_t node = 0; node < driver->node_count && answer->nodes != NULL; node++) {
        Seqsync__Admin__Node *to = answer_node(driver, node, &loads[node]);
        if (to != NULL) {
            answer->nodes[answer->n_nodes++] = to;
        }
    }
}

/* ---- status ---- */

static void status_add_problem(struct driver *driver, Seqsync__Admin__Status *status, char *text)
{
    if (status->problems == NULL) {
        status->problems = answer_take(driver, PROBLEMS_MAX * sizeof(char *));
    }
    if (status->problems != NULL && status->n_problems < PROBLEMS_MAX) {
        status->problems[status->n_problems++] = text;
    }
}

static void status_peers(struct driver *driver, Seqsync__Admin__Status *status)
{
    for (uint32_t node = 0; node < driver->node_count; node++) {
        struct peer_view peer = {.up = true};
        if (node != driver->node) {
            engine_peer(driver->engine, node, &peer);
        }
        status->nodes_up += peer.up;
        status->nodes_down += !peer.up;
        if (!peer.up) {
            const char *why = peer_port_reason(driver->peer_port, node);
            status_add_problem(driver, status,
                               answer_text(driver, "PEER_DOWN %s is down: %s", driver->names[node],
                                           why[0] != '\0' ? why : peer.reason));
        }
        if (notes_is_silent(driver, node)) {
            status_add_problem(driver, status,
                               answer_text(driver, "PEER_SILENT %s has not answered for %.0f s",
                                           driver->names[node], (double)peer.silent_ns * 1e-9));
        }
        for (int inbound = 0; inbound < 2; inbound++) {
            char problem[MESSAGE_TEXT_MAX / 2];
            if (notes_port_problem(driver, node, inbound != 0, problem, sizeof(problem))) {
                status_add_problem(
                    driver, status,
                    answer_text(driver, "DATA_PORT_UNREACHABLE %s; check the firewall", problem));
            }
        }
    }
}

static void status_jobs(struct driver *driver, Seqsync__Admin__Status *status)
{
    Seqsync__Admin__Answer all = SEQSYNC__ADMIN__ANSWER__INIT;

    answer_jobs(driver, ANSWER_ANY_USER, &all);
    status->runs = answer_take(driver, all.n_jobs * sizeof(void *));
    for (size_t i = 0; i < all.n_jobs; i++) {
        Seqsync__Admin__Job *job = all.jobs[i];
        status->jobs_running += strcmp(job->state, "running") == 0;
        status->jobs_forming += strcmp(job->state, "forming") == 0;
        if (job->part_of[0] != '\0') {
            continue; /* its run has the problem */
        }
        if (job->is_run && strcmp(job->state, "running") == 0 && status->runs != NULL) {
            status->runs[status->n_runs++] = job;
        }
        if (strcmp(job->state, "forming") == 0 && job->generation > 0 &&
            job->waits_seconds >= WAITING_SECONDS) {
            status_add_problem(driver, status,
                               answer_text(driver,
                                           "JOB_WAITING job %s has waited %.0f s for %.380s",
                                           job->name, job->waits_seconds, job->waits_for));
        }
        if (job->stalled) {
            status_add_problem(
                driver, status,
                answer_text(driver,
                            "JOB_STALLED job %s has been stalled for %.0f s: it waits for %.380s",
                            job->name, job->waits_seconds, job->waits_for));
        }
    }
}

static void status_drain(struct driver *driver, Seqsync__Admin__Status *status)
{
    if (driver->drain.limit_ns == 0) {
        return;
    }
    const char *job = driver_awaited_job(driver);
    const double seconds = (double)(driver_now(driver) - driver->drain.begun_ns) * 1e-9;
    status_add_problem(
        driver, status,
        answer_text(driver,
                    "DRAINING the daemon has been draining for %.0f s: it waits for %s%s to pause",
                    seconds, job != NULL ? "job " : "its jobs", job != NULL ? job : ""));
}

/* What was sent again long ago is no reason to keep a node out. */
static void status_damage(struct driver *driver, Seqsync__Admin__Status *status)
{
    const uint64_t now_ns = driver_now(driver);

    if (status->checksum_errors != driver->damaged) {
        driver->damaged = status->checksum_errors;
        driver->damaged_ns = now_ns;
    }
    if (driver->damaged > 0 && now_ns - driver->damaged_ns < DAMAGE_TOLD_NS) {
        status_add_problem(driver, status,
                           answer_text(driver, "CHECKSUM %llu messages were damaged on the way",
                                       (unsigned long long)driver->damaged));
    }
}

static void status_store(struct driver *driver, Seqsync__Admin__Status *status)
{
    const struct driver_store *state = &driver->store;

    if (state->view.outage[0] != '\0') {
        status_add_problem(driver, status,
                           answer_text(driver,
                                       "ETCD_DOWN etcd does not answer; running jobs continue, but "
                                       "elastic jobs cannot form: %s",
                                       state->view.outage));
    } else if (state->view.full[0] != '\0') {
        status_add_problem(driver, status,
                           answer_text(driver,
                                       "ETCD_FULL etcd is full, so elastic jobs cannot form: %s",
                                       state->view.full));
    } else if (state->view.vacant && driver_now(driver) - state->held_ns > VACANT_NS) {
        status_add_problem(driver, status,
                           answer_text(driver,
                                       "ETCD_NO_LEASE the coordinator %s has no lease, so elastic "
                                       "jobs cannot form; check its connection to etcd",
                                       driver->names[driver->log.conductor]));
    }
    if (state->invalid[0] != '\0') {
        status_add_problem(driver, status,
                           answer_text(driver,
                                       "MEMBERS_INVALID the member list in etcd is ignored: %s",
                                       state->invalid));
    } else if (state->deferred) {
        status_add_problem(driver, status,
                           answer_text(driver, "MEMBERS_PENDING a new member list waits for jobs "
                                               "that are not elastic"));
    }
}

static const char *health_of(const struct driver *driver, const Seqsync__Admin__Status *status)
{
    struct peer_view conductor = {.up = true};

    if (!driver_conducts(driver)) {
        engine_peer(driver->engine, driver->log.conductor, &conductor);
    }
    if (!conductor.up) {
        return "critical"; /* no job can run */
    }
    return status->n_problems > 0 ? "warn" : "ok";
}

static void answer_status(struct driver *driver, Seqsync__Admin__Answer *answer)
{
    Seqsync__Admin__Status *status = answer_take(driver, sizeof(*status));
    struct bulk_counters bulk;
    struct peer_port_counters peers;
    struct worker_port_counters workers;

    if (status == NULL) {
        return;
    }
    seqsync__admin__status__init(status);
    bulk_counters(driver->bulk, &bulk);
    peer_port_counters(driver->peer_port, &peers);
    worker_port_counters(driver->worker_port, &workers);
    status->node = answer_text(driver, "%s", driver->names[driver->node]);
    status->version = answer_text(driver, "%s", SEQSYNC_VERSION_STRING);
    status->uptime_ns = driver_now(driver) - driver->started_ns;
    status_drain(driver, status);
    status_store(driver, status);
    status_peers(driver, status);
    status_jobs(driver, status);
    status->workers = workers.workers;
    status->arena_bytes = driver->quota.used_bytes;
    status->arena_limit_bytes = driver->quota.limit_bytes;
    status->bulk_sent_bytes = bulk.sent_bytes;
    status->bulk_received_bytes = bulk.received_bytes;
    status->reduced_bytes = driver->host.reduced_bytes;
    status->conductor = answer_text(driver, "%s", driver->names[driver->log.conductor]);
    status->rejected_frames = bulk.rejected_frames + peers.rejected + workers.violations;
    status->checksum_errors = bulk.checksum_errors + peers.damaged;
    status->loop_rescues = peers.rescues + bulk.rescues;
    status->unexpected_frames = bulk.unexpected_frames;
    status->duplicate_frames = bulk.duplicate_frames;
    status->resent_frames = bulk.resent_frames;
    status_damage(driver, status);
    status->health = answer_text(driver, "%s", health_of(driver, status));
    answer->status = status;
}

/* ---- questions ---- */

static void cancel_with_parts(struct driver *driver, const Seqsync__Admin__Job *job)
{
    Seqsync__Admin__Answer all = SEQSYNC__ADMIN__ANSWER__INIT;

    answer_jobs(driver, job->uid, &all);
    notes_cancel(driver, job->name, job->uid);
    for (size_t i = 0; i < all.n_jobs; i++) {
        const Seqsync__Admin__Job *part = all.jobs[i];
        if (strcmp(part->part_of, job->name) == 0 && strcmp(part->state, "running") == 0) {
            notes_cancel(driver, part->name, part->uid);
        }
    }
}

static void answer_cancel(struct driver *driver, const struct admin_port *port, const char *name,
                          uint32_t owner, Seqsync__Admin__Answer *answer)
{
    uint32_t asker = 0;

    if (!admin_port_asker(port, &asker)) {
        answer_error(driver, answer, SEQSYNC_ERR_NOT_PERMITTED,
                     "jobs cannot be cancelled over TCP, where the daemon cannot tell who asks",
                     "a node whose admin-endpoint is a Unix socket");
        return;
    }
    Seqsync__Admin__Job *job = answer_find_job(driver, name, owner, answer);
    answer->jobs = answer_take(driver, sizeof(Seqsync__Admin__Job *));
    if (job != NULL && answer->jobs != NULL) {
        answer->jobs[answer->n_jobs++] = job;
        log_job(LOG_LEVEL_NOTICE, job->name, -1,
                answer_text(driver, "job %s: user %u cancels it", job->name, asker));
        cancel_with_parts(driver, job);
    }
}

static void admin_on_request(void *ctx, const Seqsync__Admin__Request *request,
                             Seqsync__Admin__Answer *answer)
{
    struct driver *driver = ctx;

    driver_admin_close(driver);
    answer->version = answer_text(driver, "%s", SEQSYNC_VERSION_STRING);
    switch (request->question) {
    case SEQSYNC__ADMIN__QUESTION__QUESTION_STATUS:
        answer_status(driver, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_NODES:
        answer_nodes(driver, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS:
        answer_jobs(driver, ANSWER_ANY_USER, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_SHARDS:
        answer_shards(driver, request->job, ANSWER_ANY_USER, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_CANCEL:
        answer_cancel(driver, driver->admin_port, request->job, ANSWER_ANY_USER, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_MEMBERS:
        answer_members(driver, request->change, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_HOST:
        answer->host = driver_host(driver);
        return;
    default:
        return; /* the version is in every answer */
    }
}

const struct admin_port_ops driver_admin_ops = {.on_request = admin_on_request};

/* Users outside the admin group see and cancel their own jobs. */
static void user_on_request(void *ctx, const Seqsync__Admin__Request *request,
                            Seqsync__Admin__Answer *answer)
{
    struct driver *driver = ctx;
    uint32_t uid = 0;
    const bool known = admin_port_asker(driver->user_port, &uid) && uid != ANSWER_ANY_USER;

    driver_admin_close(driver);
    answer->version = answer_text(driver, "%s", SEQSYNC_VERSION_STRING);
    switch (known ? request->question : SEQSYNC__ADMIN__QUESTION__QUESTION_NONE) {
    case SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS:
        answer_jobs(driver, uid, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_SHARDS:
        answer_shards(driver, request->job, uid, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_CANCEL:
        answer_cancel(driver, driver->user_port, request->job, uid, answer);
        return;
    case SEQSYNC__ADMIN__QUESTION__QUESTION_VERSION:
        return;
    default:
        answer_error(
            driver, answer, SEQSYNC_ERR_NOT_PERMITTED,
            "only the admin group may ask this; jobs, shards and cancel work on your own jobs",
            "sudo seqctl ..., or join the group that owns the admin socket");
    }
}

const struct admin_port_ops driver_user_ops = {.on_request = user_on_request};
