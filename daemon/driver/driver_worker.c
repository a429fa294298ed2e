/* Workers: their messages become events, the engine's replies become messages with file
 * descriptors. */
#include "daemon/base/err.h"
#include "daemon/driver/driver_private.h"
#include "daemon/host/log.h"
#include "daemon/job/planning/planning.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <string.h>

struct driver_worker *driver_worker_find(struct driver *driver, uint32_t handle)
{
    struct driver_worker *worker = &driver->workers[WORKER_PORT_SLOT(handle)];

    return worker->used && worker->handle == handle ? worker : NULL;
}

static struct driver_worker *worker_add(struct driver *driver, uint32_t handle,
                                        const struct worker_peer *peer)
{
    struct driver_worker *worker = &driver->workers[WORKER_PORT_SLOT(handle)];

    assert(!worker->used);
    *worker = (struct driver_worker){
        .used = true, .handle = handle, .uid = (uint32_t)peer->uid, .pid = (int32_t)peer->pid};
    driver->worker_count++;
    return worker;
}

static void worker_remove(struct driver *driver, struct driver_worker *worker)
{
    driver_buffers_free(worker);
    *worker = (struct driver_worker){.used = false};
    driver->worker_count--;
}

void driver_worker_forget_job(struct driver *driver, const struct job *job)
{
    for (uint32_t i = 0; i < DRIVER_WORKERS_MAX; i++) {
        if (driver->workers[i].used && driver->workers[i].job == job) {
            driver->workers[i].job = NULL;
        }
    }
}

void driver_worker_drop(struct driver *driver, uint32_t handle)
{
    struct driver_worker *worker = driver_worker_find(driver, handle);

    worker_port_drop(driver->worker_port, handle);
    if (worker != NULL) {
        worker_remove(driver, worker);
    }
}

void driver_worker_close(struct driver *driver)
{
    for (uint32_t i = 0; i < DRIVER_WORKERS_MAX; i++) {
        if (driver->workers[i].used) {
            worker_remove(driver, &driver->workers[i]);
        }
    }
}

/* ---- answers ---- */

int driver_worker_try_send(struct driver *driver, struct driver_worker *worker,
                           Seqsync__Worker__DaemonMessage *message, const int *fds,
                           uint32_t fd_count)
{
    message->request = worker->waiting ? worker->request : 0;
    const int r = worker_port_send(driver->worker_port, worker->handle, message, fds, fd_count);
    if (r < 0) {
        return err_trace(r);
    }
    worker->waiting = false;
    return 0;
}

void driver_worker_send(struct driver *driver, struct driver_worker *worker,
                        Seqsync__Worker__DaemonMessage *message, const int *fds, uint32_t fd_count)
{
    const uint32_t handle = worker->handle;
    const int r = driver_worker_try_send(driver, worker, message, fds, fd_count);
    const char *why;
    char how[192];

    if (r == 0) {
        return;
    }
    const int32_t code = segment_refusal(r, &why);
    snprintf(how, sizeof(how), "its daemon cannot answer it: %s", why);
    if (worker->job != NULL &&
        message->body_case != SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FAILURE) {
        /* It is not the worker's fault, and it can be told: a Failure needs no descriptors. */
        snprintf(how, sizeof(how), "rank %u cannot be answered: %s", worker->rank, why);
        driver_break_job(driver, worker->job->id, code, (int32_t)driver->node, how,
                         "see what the daemon of this node lacks");
        return;
    }
    driver_worker_drop(driver, handle);
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_LOST,
                                        .now_ns = driver_now(driver),
                                        .worker = {.worker = handle, .code = code, .text = how}});
}

static char *text_out(const char *text)
{
    return (char *)(uintptr_t)text;
}

static void worker_send_failure(struct driver *driver, struct driver_worker *worker,
                                const struct job_end *end)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Failure failure = SEQSYNC__WORKER__FAILURE__INIT;

    failure.code = end->code != 0 ? end->code : SEQSYNC_ERR_JOB_FAILED;
    failure.node = text_out(
        end->node >= 0 && (uint32_t)end->node < driver->node_count ? driver->names[end->node] : "");
    failure.rank = end->rank;
    failure.text = text_out(end->text);
    failure.hint = text_out(end->hint);
    message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FAILURE;
    message.failure = &failure;
    driver_worker_send(driver, worker, &message, NULL, 0);
}

void driver_worker_refuse(struct driver *driver, struct driver_worker *worker, int32_t code,
                          const char *text, const char *hint)
{
    struct job_end end = {
        .code = code, .rank = (int32_t)worker->rank, .node = (int32_t)driver->node};

    snprintf(end.text, sizeof(end.text), "%s", text);
    snprintf(end.hint, sizeof(end.hint), "%s", hint);
    worker_send_failure(driver, worker, &end);
}

void driver_worker_farewell(struct driver *driver, const char *text, const char *hint)
{
    struct job_end end = {.code = SEQSYNC_ERR_SHUTDOWN, .rank = -1, .node = (int32_t)driver->node};

    snprintf(end.text, sizeof(end.text), "%s", text);
    snprintf(end.hint, sizeof(end.hint), "%s", hint);
    for (uint32_t i = 0; i < DRIVER_WORKERS_MAX; i++) {
        struct driver_worker *worker = &driver->workers[i];
        if (worker->used) {
            const uint32_t handle = worker->handle;
            worker->failed = true;
            worker_send_failure(driver, worker, &end);
            driver_worker_drop(driver, handle);
        }
    }
}

void driver_worker_violation(struct driver *driver, struct driver_worker *worker, int32_t code,
                             const char *what)
{
    struct job_end end = {
        .code = code, .rank = (int32_t)worker->rank, .node = (int32_t)driver->node};
    const uint32_t handle = worker->handle;

    snprintf(end.text, sizeof(end.text), "%s", what);
    snprintf(end.hint, sizeof(end.hint), "fix the call that sent it");
    worker_send_failure(driver, worker, &end);
    if (driver_worker_find(driver, handle) == NULL) {
        return; /* it could not even be told; the job knows */
    }
    driver_worker_drop(driver, handle);
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_LOST,
                                        .now_ns = driver_now(driver),
                                        .worker = {.worker = handle, .code = code, .text = what}});
}

static void reply_welcome(struct driver *driver, struct driver_worker *worker,
                          const struct action *action)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Welcome welcome = SEQSYNC__WORKER__WELCOME__INIT;
    struct job *job = driver_job(driver, action->reply.job);

    if (job == NULL) {
        return; /* no memory for it: EVENT_JOB_BROKEN is on its way */
    }
    worker->rank = action->reply.rank;
    if (worker->elastic) {
        welcome.rank = worker->rank;
        welcome.world_size = job->world_size;
    }
    const int32_t local = job_local_index(job, worker->rank);
    assert(local >= 0);
    assert(job->uid == worker->uid);
    worker->job = job;
    welcome.job = job->id;
    welcome.generation = job->generation;
    welcome.step_timeout_ms = action->reply.step_timeout_ms;
    welcome.node = driver->node;
    welcome.node_count = driver->node_count;
    welcome.local_rank = (uint32_t)local;
    welcome.local_count = job->local_count;
    welcome.node_name = text_out(driver->names[driver->node]);
    message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_WELCOME;
    message.welcome = &welcome;
    driver_worker_send(driver, worker, &message, NULL, 0);
}

static void reply_registered(struct driver *driver, struct driver_worker *worker)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Registered registered = SEQSYNC__WORKER__REGISTERED__INIT;
    const struct job *job = worker->job;
    const int32_t local = job_local_index(job, worker->rank);
    int fds[WIRE_FDS_MAX] = {job->page.read_fd, job->gradients[local].fd, job->result.read_fd};
    uint32_t n = 3;

    registered.page_bytes = job->page.bytes;
    registered.gradient_bytes = job->gradients[local].bytes;
    registered.result_bytes = job->result.bytes;
    registered.short_bytes = job->shortway.bytes;
    registered.sums_bytes = job->sums.bytes;
    registered.has_teams = !teams_is_direct(&job->teams);
    if (job->shortway.data != NULL) {
        fds[n++] = job->shortway.fd;
    }
    if (job->sums.data != NULL) {
        fds[n++] = job->sums.fd;
        for (uint32_t i = 0; i < job->local_count; i++) {
            if (i != (uint32_t)local) {
                fds[n++] = job->gradients[i].read_fd;
            }
        }
    }
    message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_REGISTERED;
    message.registered = &registered;
    driver_worker_send(driver, worker, &message, fds, n);
}

static void reply_step_start(struct driver *driver, struct driver_worker *worker, uint64_t step)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__StepStart start = SEQSYNC__WORKER__STEP_START__INIT;
    struct job *job = worker->job;
    const int32_t local = job_local_index(job, worker->rank);
    uint64_t arena_bytes[SEQSYNC_LOCAL_RANKS_MAX];
    int fds[WIRE_FDS_MAX];
    uint32_t n = 0;
    size_t bytes;
    const int32_t code = job_part(job, (uint32_t)local, &bytes);

    if (code != 0) {
        driver_break_job(driver, job->id, code, (int32_t)driver->node, job->error,
                         "free memory on this node, or see [arena] in seqsync.conf(5)");
        return;
    }
    fds[n++] = job->parts[local].read_fd;
    start.step = step;
    start.part_bytes = bytes;
    start.new_arenas = worker->memory_version != job->memory_version;
    start.inbox_bytes = job->step_memory.inbox.bytes;
    start.n_arena_bytes = job->local_count;
    start.arena_bytes = arena_bytes;
    start.strategy = job->strategy;
    start.predicted_seconds = job->forecast.step_ns * 1e-9;
    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct segment *arena = &job->step_memory.arenas[i];
        arena_bytes[i] = arena->bytes;
        if (start.new_arenas) {
            fds[n++] = i == (uint32_t)local ? arena->fd : arena->read_fd;
        }
    }
    if (start.new_arenas) {
        fds[n++] = job->step_memory.inbox.read_fd;
        worker->memory_version = job->memory_version;
    }
    message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_STEP_START;
    message.step_start = &start;
    driver_worker_send(driver, worker, &message, fds, n);
    /* The worker has a descriptor of its own, or is gone. */
    if (job->parts[local].data != NULL) {
        segment_close_fds(&job->parts[local]);
    }
}

static void reply_reduced(struct driver *driver, struct driver_worker *worker, const void *values,
                          uint32_t bytes)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Reduced reduced = SEQSYNC__WORKER__REDUCED__INIT;

    reduced.values = (ProtobufCBinaryData){.len = bytes, .data = (uint8_t *)(uintptr_t)values};
    message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_REDUCED;
    message.reduced = &reduced;
    driver_worker_send(driver, worker, &message, NULL, 0);
}

static void reply_committed(struct driver *driver, struct driver_worker *worker, uint64_t step,
                            bool skip)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Committed committed = SEQSYNC__WORKER__COMMITTED__INIT;

    committed.step = step;
    committed.skip = skip;
    message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_COMMITTED;
    message.committed = &committed;
    driver_worker_send(driver, worker, &message, NULL, 0);
}

void driver_worker_reply(struct driver *driver, const struct action *action)
{
    struct driver_worker *worker = driver_worker_find(driver, action->reply.worker);

    if (worker == NULL) {
        return; /* it went away; the engine hears of it next */
    }
    if (action->reply.kind != REPLY_WELCOME && action->reply.kind != REPLY_FAILURE &&
        worker->job == NULL) {
        return; /* likewise for its job's memory */
    }
    switch (action->reply.kind) {
    case REPLY_WELCOME:
        reply_welcome(driver, worker, action);
        return;
    case REPLY_REGISTERED:
        reply_registered(driver, worker);
        return;
    case REPLY_STEP_START:
        reply_step_start(driver, worker, action->reply.step);
        return;
    case REPLY_REDUCED:
        reply_reduced(driver, worker, action->reply.values, action->reply.bytes);
        return;
    case REPLY_COMMITTED:
        reply_committed(driver, worker, action->reply.step, action->reply.skip);
        return;
    case REPLY_FAILURE:
        worker->failed = true;
        worker->waiting = false; /* the end of a job is no answer, least of all a refusal */
        worker_send_failure(driver, worker, action->reply.end);
        return;
    }
}

/* ---- messages ---- */

static void recv_hello(struct driver *driver, struct driver_worker *worker,
                       const Seqsync__Worker__Hello *hello)
{
    worker->rank = hello->rank;
    worker->elastic = hello->min_ranks != 0;
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_HELLO,
                                        .now_ns = driver_now(driver),
                                        .hello = {.worker = worker->handle,
                                                  .job = hello->job,
                                                  .rank = hello->rank,
                                                  .world_size = hello->world_size,
                                                  .nonfinite = hello->nonfinite,
                                                  .step_timeout_ms = hello->step_timeout_ms,
                                                  .join_timeout_ms = hello->join_timeout_ms,
                                                  .default_timeout_ms = hello->default_timeout_ms,
                                                  .min_ranks = hello->min_ranks,
                                                  .generation = hello->generation,
                                                  .conductor_down = peer_port_reason(
                                                      driver->peer_port, driver->log.conductor),
                                                  .slurm_name = hello->slurm_job_name,
                                                  .uid = worker->uid,
                                                  .pid = worker->pid}});
}

static void recv_begin(struct driver *driver, struct driver_worker *worker,
                       const Seqsync__Worker__Begin *message)
{
    struct job *job = worker->job;

    if (job == NULL || !job->admitted) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it begins a step before it has registered");
        return;
    }
    const char *why = job_set_batch(job, message->batch.data, message->batch.len);
    if (why != NULL) {
        driver_worker_violation(
            driver, worker, why == batch_no_memory ? SEQSYNC_ERR_NO_MEMORY : SEQSYNC_ERR_INVALID,
            why);
        return;
    }
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_BEGIN,
                                        .now_ns = driver_now(driver),
                                        .begin = {.worker = worker->handle,
                                                  .step = message->step,
                                                  .digest = batch_digest(message->batch.data,
                                                                         message->batch.len)}});
}

/* The engine need not know: it is about a later step, and nobody waits. */
static void recv_announce(struct driver *driver, struct driver_worker *worker,
                          const Seqsync__Worker__Announce *message)
{
    const char *why = "it announces a batch before it has registered";
    int32_t code = SEQSYNC_ERR_PROTOCOL;

    if (worker->job != NULL && worker->job->admitted) {
        why = job_announce(worker->job, message->batch.data, message->batch.len);
        code = SEQSYNC_ERR_INVALID;
    }
    if (why != NULL) {
        driver_worker_violation(driver, worker, code, why);
    }
}

static void recv_ready(struct driver *driver, const struct driver_worker *worker,
                       const Seqsync__Worker__Ready *message)
{
    _Static_assert((int)SEQSYNC__WORKER__READY_KIND__READY_FREE == (int)READY_FREE, "same numbers");
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_READY,
                                        .now_ns = driver_now(driver),
                                        .ready = {.worker = worker->handle,
                                                  .kind = (enum ready_kind)message->kind,
                                                  .id = message->id,
                                                  .sequence = message->sequence,
                                                  .count = message->count,
                                                  .root = message->root}});
}

static void recv_reduce(struct driver *driver, const struct driver_worker *worker,
                        const Seqsync__Worker__Reduce *message)
{
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_REDUCE,
                                        .now_ns = driver_now(driver),
                                        .reduce = {.worker = worker->handle,
                                                   .sequence = message->sequence,
                                                   .dtype = message->dtype,
                                                   .op = message->op,
                                                   .bytes = (uint32_t)message->values.len,
                                                   .values = message->values.data}});
}

static uint64_t round_ns(void *ctx, uint32_t node)
{
    const struct driver *driver = ctx;

    return peer_port_rtt_ns(driver->peer_port, node);
}

static void recv_commit(struct driver *driver, const struct driver_worker *worker,
                        const Seqsync__Worker__Commit *message)
{
    struct link_report link = {.rate = 0};
    struct verdict verdict = {.step = 0};

    if (worker->job != NULL && worker->job->step == message->step) {
        worker->job->query_moved_bytes += message->query_bytes;
        link = job_tell_link(worker->job, round_ns, driver);
    }
    if (message->verdict != NULL) {
        verdict =
            (struct verdict){message->step, message->verdict->loss, message->verdict->gradient};
    }
    driver_feed(driver,
                &(struct event){.kind = EVENT_WORKER_COMMIT,
                                .now_ns = driver_now(driver),
                                .commit = {.worker = worker->handle,
                                           .step = message->step,
                                           .area = message->area,
                                           .kv_local_bytes = message->kv_local_bytes,
                                           .return_bytes = message->return_bytes,
                                           .parameter_digest = message->parameter_digest,
                                           .verdict = verdict,
                                           .report = {.tokens = message->tokens,
                                                      .compute_ns = message->compute_ns,
                                                      .wait_ns = message->wait_ns,
                                                      .kv_remote_bytes = message->kv_remote_bytes,
                                                      .kv_wait_ns = message->kv_wait_ns,
                                                      .gradient_wait_ns = message->gradient_wait_ns,
                                                      .loss = message->loss,
                                                      .link = link}}});
}

static void worker_on_message(void *ctx, uint32_t handle, const struct worker_peer *peer,
                              const Seqsync__Worker__WorkerMessage *message)
{
    struct driver *driver = ctx;
    struct driver_worker *worker = driver_worker_find(driver, handle);

    if (worker == NULL) {
        worker = worker_add(driver, handle, peer);
    }
    if (message->request != 0) {
        worker->request = message->request;
        worker->waiting = true;
    }
    switch (message->body_case) {
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_HELLO:
        recv_hello(driver, worker, message->hello);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_REGISTER:
        driver_register(driver, worker, message->register_);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_ADD_LAYERS:
        driver_add_layers(driver, worker, message->add_layers);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_BUFFER_CREATE:
        driver_buffer_create(driver, worker, message->buffer_create);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_BUFFER_FREE:
        driver_buffer_free(driver, worker, message->buffer_free);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_BEGIN:
        recv_begin(driver, worker, message->begin);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_ANNOUNCE:
        recv_announce(driver, worker, message->announce);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_POLL_PAUSE:
        driver_poll_pause(driver, worker, message->poll_pause);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_PLAN_SHARES:
        driver_plan_shares(driver, worker, message->plan_shares);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_PLAN_CALLS:
        driver_plan_calls(driver, worker, message->plan_calls);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_READY:
        if (message->ready->kind == SEQSYNC__WORKER__READY_KIND__READY_SHARES) {
            driver_take_shares(driver, worker, message->ready);
        } else {
            recv_ready(driver, worker, message->ready);
        }
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_REDUCE:
        recv_reduce(driver, worker, message->reduce);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_COLLECT:
        driver_collect(driver, worker, message->collect);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_RESIDUAL:
        driver_residual(driver, worker, message->residual);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_COMMIT:
        recv_commit(driver, worker, message->commit);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_REPORT:
        runs_take_report(driver, worker, message->report);
        return;
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_LEAVE:
        driver_feed(driver, &(struct event){.kind = EVENT_WORKER_LEAVE,
                                            .now_ns = driver_now(driver),
                                            .worker = {.worker = handle,
                                                       .code = message->leave->code,
                                                       .text = message->leave->text}});
        return;
    default:
        assert(false); /* the frame decoder lets no other body pass */
    }
}

static void worker_on_lost(void *ctx, uint32_t handle, int32_t code, const char *how)
{
    struct driver *driver = ctx;
    struct driver_worker *worker = driver_worker_find(driver, handle);

    if (worker == NULL) {
        return; /* it never said a word that counted */
    }
    worker_remove(driver, worker);
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_LOST,
                                        .now_ns = driver_now(driver),
                                        .worker = {.worker = handle, .code = code, .text = how}});
}

const struct worker_port_ops driver_worker_ops = {.on_message = worker_on_message,
                                                  .on_lost = worker_on_lost};
