/* Where the job's transfers come from and go to: keys, pieces, expectations. */
#include "daemon/base/err.h"
#include "daemon/job/step/step.h"
#include "daemon/net/data/bulk_message.h"

#include <assert.h>
#include <stdlib.h>

struct job_send {
    struct bulk_send bulk;
    struct job *job;
    struct job_send *next;
    struct job_send **link; /* what points to this one */
    bool of_step;           /* uses step_memory */
    bool from_berth;        /* which the engine is told of when it is free */
    void (*sent)(void *owner);
    void *owner;
    struct bulk_piece pieces[];
};

static uint8_t bulk_kind_of(enum transfer_kind kind)
{
    switch (kind) {
    case TRANSFER_KV:
        return BULK_KV;
    case TRANSFER_RETURN:
        return BULK_RETURN;
    case TRANSFER_PARTIAL:
        return BULK_PARTIAL;
    case TRANSFER_RESULT:
        return BULK_RESULT;
    case TRANSFER_ASK:
        return BULK_ASK;
    case TRANSFER_FREE:
        return BULK_FREE;
    }
    assert(false); /* a transfer of no kind */
    return 0;
}

/* ---- receiving ---- */

static struct bulk_key key_of(const struct job *job, uint8_t kind, uint32_t id, uint32_t part,
                              uint32_t node)
{
    return (struct bulk_key){
        .job = job->id, .id = id, .part = (uint16_t)part, .kind = kind, .node = (uint16_t)node};
}

static int expect(struct job *job, uint64_t step, const struct bulk_key *key,
                  const struct bulk_piece *pieces, uint32_t piece_count)
{
    return err_trace(bulk_expect(job->host->bulk, key, job->generation, step, pieces, piece_count));
}

/* K/V rows of a remote holder into the inbox. */
static int expect_kv(struct job *job, uint64_t step, uint32_t exchange,
                     const struct plan_move *move)
{
    const struct arena_row row = arena_row(&job->schema, exchange);
    const size_t rows = (size_t)move->rows, first = (size_t)move->inbox_row;
    const struct arena_moorings *berths = &job->inbox_layout.berths;
    size_t k = job->inbox_layout.k[exchange] + first * row.k;
    size_t v = job->inbox_layout.v[exchange] + first * row.v;

    if (job->in_berths[exchange]) {
        const uint32_t berth = job_berth(job, move->holder);
        k = arena_berth(berths, berth, 0);
        v = arena_berth(berths, berth, 1);
    }
    const struct bulk_piece pieces[2] = {{job->step_memory.inbox.data + k, rows * row.k},
                                         {job->step_memory.inbox.data + v, rows * row.v}};

    const struct bulk_key key =
        key_of(job, BULK_KV, exchange, move->holder, job->rank_nodes[move->holder]);
    return expect(job, step, &key, pieces, 2);
}

static uint32_t pieces_return(const struct job *job, uint32_t exchange,
                              const struct plan_move *move, struct bulk_piece *pieces)
{
    const struct arena_row row = arena_row(&job->schema, exchange);
    float *dk, *dv;

    job_partial_planes(job, exchange, move, &dk, &dv);
    pieces[0] = (struct bulk_piece){dk, (size_t)move->rows * row.dk};
    pieces[1] = (struct bulk_piece){dv, (size_t)move->rows * row.dv};
    return 2;
}

/* The partial dK/dV of another node for a local holder. */
static int expect_return(struct job *job, uint64_t step, uint32_t exchange,
                         const struct plan_move *move)
{
    struct bulk_piece pieces[2];

    (void)pieces_return(job, exchange, move, pieces);
    const struct bulk_key key = key_of(job, BULK_RETURN, exchange, move->holder, move->node);
    return expect(job, step, &key, pieces, 2);
}

/* That another node asks for a local holder's rows. */
static int expect_ask(struct job *job, uint64_t step, uint32_t exchange, uint32_t holder,
                      uint32_t node)
{
    const struct bulk_key key = key_of(job, BULK_ASK, exchange, holder, node);

    return expect(job, step, &key, NULL, 0);
}

/* That another node has finished a round of this parity. */
static int expect_free(struct job *job, uint64_t step, uint32_t exchange, uint32_t parity,
                       uint32_t node)
{
    struct bulk_key key = key_of(job, BULK_FREE, exchange, 0, node);

    key.piece = (uint16_t)parity;
    return expect(job, step, &key, NULL, 0);
}

/* @again: for another round. Asks and frees are expected anew whenever one arrives. */
static int expect_exchange(struct job *job, uint64_t step, uint32_t exchange, bool again)
{
    const struct plan_space *space = &job->plan->spaces[job->exchanges[exchange].space];
    const bool is_used = !job->by_heads[exchange] && !job->formats[exchange].is_alias;
    int r = 0;

    for (uint32_t m = 0; m < space->move_count && r == 0 && is_used; m++) {
        const struct plan_move *move = &space->moves[m];
        const bool is_ours = job->rank_nodes[move->holder] == job->host->node;
        const bool comes = move->node == job->host->node;
        if (comes && !job->in_berths[exchange]) {
            r = expect_kv(job, step, exchange, move);
        }
        if (is_ours && job->exchanges[exchange].forward_only == 0) {
            r = expect_return(job, step, exchange, move);
        }
        if (r == 0 && is_ours && job->in_berths[exchange] && !again) {
            r = expect_ask(job, step, exchange, move->holder, move->node);
        }
        if (r == 0 && (is_ours || comes) && job->formats[exchange].transient && !again) {
            const uint32_t node = is_ours ? move->node : job->rank_nodes[move->holder];
            r = expect_free(job, step, exchange, 0, node);
            r = r < 0 ? r : expect_free(job, step, exchange, 1, node);
        }
    }
    return err_trace(r);
}

int job_renew(struct job *job, uint64_t step, uint32_t exchange)
{
    job_clear_words(job, exchange);
    return job->member_count > 1 ? expect_exchange(job, step, exchange, /* again= */ true) : 0;
}

/* Elements of a result, as they travel. */
static struct bulk_piece piece_result(const struct job *job, uint32_t bucket, struct job_span span)
{
    if (job_result_is_encoded(job, bucket)) {
        return (struct bulk_piece){job->wire_results + job->wire_offsets[bucket] +
                                       job_wire_bytes(job, bucket, span.first),
                                   job_wire_bytes(job, bucket, span.count)};
    }
    return (struct bulk_piece){job_bucket_data(job, job->result.data, bucket, span.first),
                               span.count * job_element_bytes(job, bucket)};
}

/* Results that @holder, this node or the @peer, has and the other gets. */
static uint32_t pieces_result(const struct job *job, uint32_t bucket, uint32_t piece, uint32_t peer,
                              uint32_t holder, struct bulk_piece *pieces)
{
    struct job_span spans[TEAMS_RUNS_MAX];
    const uint32_t count = job_shared(job, bucket, piece, peer, holder, spans);

    for (uint32_t i = 0; i < count; i++) {
        pieces[i] = piece_result(job, bucket, spans[i]);
    }
    return count;
}

static int expect_partial(struct job *job, uint64_t step, uint32_t bucket, uint32_t piece,
                          uint32_t peer)
{
    struct bulk_key key = key_of(job, BULK_PARTIAL, bucket, job->host->node, job->members[peer]);
    struct job_span spans[TEAMS_RUNS_MAX];
    const uint32_t count = job_shared(job, bucket, piece, peer, job->member, spans);
    struct bulk_piece partial = {job_received_partial(job, bucket, piece, peer), 0};

    key.piece = (uint16_t)piece;
    for (uint32_t i = 0; i < count; i++) {
        partial.bytes += job_wire_bytes(job, bucket, spans[i].count);
    }
    if (teams_is_direct(&job->teams)) {
        return err_trace(
            bulk_expect_message(job->host->bulk, &key, job->generation, step, &partial));
    }
    return expect(job, step, &key, &partial, 1);
}

static int expect_result(struct job *job, uint64_t step, uint32_t bucket, uint32_t piece,
                         uint32_t peer)
{
    const uint32_t node = job->members[peer];
    struct bulk_key key = key_of(job, BULK_RESULT, bucket, node, node);
    struct bulk_piece results[TEAMS_RUNS_MAX];
    const uint32_t count = pieces_result(job, bucket, piece, peer, peer, results);

    key.piece = (uint16_t)piece;
    return expect(job, step, &key, results, count);
}

static int expect_piece(struct job *job, uint64_t step, uint32_t bucket, uint32_t piece)
{
    const struct teams_links *links = &job->links;
    int r = 0;

    for (uint32_t i = 0; i < links->mate_count && r == 0; i++) {
        if (links->mates[i] != job->member) {
            r = expect_partial(job, step, bucket, piece, links->mates[i]);
        }
        if (r == 0 && links->mates[i] != job->member) {
            r = expect_result(job, step, bucket, piece, links->mates[i]);
        }
    }
    for (uint32_t i = 0; i < links->coverer_count && r == 0; i++) {
        if (links->coverers[i] != job->member) {
            r = expect_partial(job, step, bucket, piece, links->coverers[i]);
        }
    }
    for (uint32_t i = 0; i < links->owner_count && r == 0; i++) {
        if (links->owners[i] != job->member) {
            r = expect_result(job, step, bucket, piece, links->owners[i]);
        }
    }
    return err_trace(r);
}

static int expect_bucket(struct job *job, uint64_t step, uint32_t bucket)
{
    const uint32_t pieces = job_piece_count(job, bucket);
    int r = 0;

    for (uint32_t piece = 0; piece < pieces && r == 0; piece++) {
        r = expect_piece(job, step, bucket, piece);
    }
    return err_trace(r);
}

struct bulk_message *job_take_messages(struct job *job, const struct sum_order *order)
{
    struct bulk_message *taken = NULL;

    for (struct bulk_message **at = &job->messages; *at != NULL;) {
        struct bulk_message *message = *at;
        if (message->key.id != order->id || message->key.piece != order->piece ||
            message->step != order->step) {
            at = &message->next;
            continue;
        }
        *at = message->next;
        message->next = taken;
        taken = message;
    }
    return taken;
}

void job_free_messages(struct bulk_message *messages)
{
    for (struct bulk_message *next; messages != NULL; messages = next) {
        next = messages->next;
        bulk_message_free(messages);
    }
}

int job_expect_step(struct job *job, uint64_t step)
{
    int r = 0;

    job_free_messages(job->messages); /* of a step that was given up */
    job->messages = NULL;
    if (job->member_count == 1) {
        return 0;
    }
    for (uint32_t e = 0; e < job->schema.exchange_count && r == 0; e++) {
        r = expect_exchange(job, step, e, /* again= */ false);
    }
    for (uint32_t b = 0; b < job->schema.bucket_count && r == 0; b++) {
        r = expect_bucket(job, step, b);
    }
    return err_trace(r);
}

int job_arrived(struct job *job, const struct bulk_arrival *arrival)
{
    if (arrival->message != NULL) {
        arrival->message->next = job->messages;
        job->messages = arrival->message;
    }
    if (arrival->key.kind == BULK_KV && arrival->step == job->step) {
        job->kv_moved_bytes += arrival->bytes;
    }
    if (arrival->key.kind == BULK_RESULT && job_result_is_encoded(job, arrival->key.id)) {
        const int r = job_decode(job, arrival);
        return r < 0 ? err_trace(r) : 1;
    }
    if (arrival->key.kind == BULK_ASK) { /* the next one comes after the answer to this one */
        return err_trace(
            expect_ask(job, arrival->step, arrival->key.id, arrival->part, arrival->node));
    }
    if (arrival->key.kind == BULK_FREE) {
        return err_trace(
            expect_free(job, arrival->step, arrival->key.id, arrival->key.piece, arrival->node));
    }
    return 0;
}

/* ---- sending ---- */

static uint32_t pieces_kv(const struct job *job, uint32_t exchange, uint32_t holder,
                          const struct plan_move *move, struct bulk_piece *pieces)
{
    const struct plan_space *space = &job->plan->spaces[job->exchanges[exchange].space];
    const struct arena_row row = arena_row(&job->schema, exchange);
    const int32_t local = job_local_index(job, holder);
    uint32_t n = 0;

    assert(local >= 0);
    const struct arena_rank *layout = &job->rank_layouts[local];
    const size_t planes[2] = {layout->k[exchange], layout->v[exchange]};
    for (int plane = 0; plane < 2; plane++) {
        const size_t row_bytes = plane == 0 ? row.k : row.v;
        for (uint32_t i = 0; i < move->range_count; i++) {
            const struct plan_range *range = &space->ranges[move->first_range + i];
            pieces[n++] = (struct bulk_piece){job->step_memory.arenas[local].data + planes[plane] +
                                                  (size_t)range->holder_row * row_bytes,
                                              (size_t)range->count * row_bytes};
        }
    }
    return n;
}

/* This node's partial for a mate, or its team's for the owner of a slice, as it travels. */
static uint32_t pieces_partial(const struct job *job, const struct send_order *order, uint32_t peer,
                               struct bulk_piece *pieces)
{
    const uint32_t bucket = order->id;
    const bool of_team = teams_find(job->links.mates, job->links.mate_count, peer) < 0;
    struct job_span spans[TEAMS_RUNS_MAX];
    const uint32_t count = job_shared(job, bucket, order->piece, peer, peer, spans);

    for (uint32_t i = 0; i < count; i++) {
        const size_t first = spans[i].first;
        uint8_t *data = of_team ? job_team_partial(job, bucket, order->piece, first)
                                : job_bucket_partial(job, bucket, first);
        if (job_is_encoded(job, bucket)) {
            data =
                job->wire_partials + job->wire_offsets[bucket] + job_wire_bytes(job, bucket, first);
        }
        pieces[i] = (struct bulk_piece){data, job_wire_bytes(job, bucket, spans[i].count)};
    }
    return count;
}

static uint32_t pieces_bucket(const struct job *job, const struct send_order *order,
                              struct bulk_piece *pieces)
{
    const int32_t peer = job_member_of(job, order->node);

    assert(peer >= 0);
    return order->kind == TRANSFER_PARTIAL
               ? pieces_partial(job, order, (uint32_t)peer, pieces)
               : pieces_result(job, order->id, order->piece, (uint32_t)peer, job->member, pieces);
}

static uint32_t send_pieces(const struct job *job, const struct send_order *order,
                            const struct plan_move *move, struct bulk_piece *pieces)
{
    switch (order->kind) {
    case TRANSFER_KV:
        return pieces_kv(job, order->id, order->part, move, pieces);
    case TRANSFER_RETURN:
        return pieces_return(job, order->id, move, pieces);
    case TRANSFER_PARTIAL:
    case TRANSFER_RESULT:
        return pieces_bucket(job, order, pieces);
    case TRANSFER_ASK:
    case TRANSFER_FREE:
        return 0;
    }
    return 0;
}

/* What is waited for soonest goes first: keys and values in the attention of now, sums at the end
 * of the step, the buckets' in the order in which the next forward pass will use them. A bucket's
 * partials before its results: nobody has use for some of the results, but while the last partials
 * are summed the wire has them to carry. */
static uint32_t send_priority(const struct send_order *order)
{
    switch (order->kind) {
    case TRANSFER_KV:
    case TRANSFER_RETURN:
    case TRANSFER_ASK:
    case TRANSFER_FREE:
        return 0;
    case TRANSFER_PARTIAL:
        return 1 + 2 * order->id;
    case TRANSFER_RESULT:
        return 2 + 2 * order->id;
    }
    return 0;
}

static void send_done(struct bulk_send *bulk)
{
    struct job_send *send = (struct job_send *)(void *)bulk;
    struct job *job = send->job;

    *send->link = send->next;
    if (send->next != NULL) {
        send->next->link = send->link;
    }
    if (send->of_step) {
        job_step_unuse(job);
    }
    if (send->sent != NULL) {
        send->sent(send->owner);
    }
    if (send->from_berth && !job->ending) {
        const struct bulk_header *header = &bulk->header;
        job->host->ops.on_sent(job->host->ctx, job, header->step, header->id, header->part);
    }
    free(send);
    job_unref(job);
}

static void send_submit(struct job *job, struct job_send *send)
{
    send->job = job;
    send->bulk.done = send_done;
    send->bulk.pieces = send->pieces;
    send->next = job->sends;
    send->link = &job->sends;
    if (send->next != NULL) {
        send->next->link = &send->next;
    }
    job->sends = send;
    job_ref(job);
    bulk_submit(job->host->bulk, &send->bulk);
}

int job_send_bytes(struct job *job, const struct bulk_header *header, uint32_t node, void *data,
                   size_t bytes, void (*sent)(void *owner), void *owner)
{
    struct job_send *send = calloc(1, sizeof(*send) + sizeof(send->pieces[0]));

    assert(!job->ending);
    if (send == NULL) {
        return err_origin(-ENOMEM);
    }
    send->sent = sent;
    send->owner = owner;
    send->bulk.node = node;
    send->bulk.piece_count = bytes > 0 ? 1 : 0;
    send->pieces[0] = (struct bulk_piece){data, bytes};
    send->bulk.header = *header;
    send->bulk.header.job = job->id;
    send->bulk.header.generation = job->generation;
    send_submit(job, send);
    return 0;
}

int job_send(struct job *job, const struct send_order *order)
{
    const struct plan_move *move = NULL;
    uint32_t piece_max = TEAMS_RUNS_MAX;

    assert(!job->ending);
    if (order->kind == TRANSFER_ASK) {
        const int r =
            expect_kv(job, order->step, order->id,
                      job_move(job, job->exchanges[order->id].space, order->part, job->host->node));
        if (r < 0) {
            return err_trace(r);
        }
    }
    if (order->kind == TRANSFER_KV || order->kind == TRANSFER_RETURN) {
        /* A partial goes back the way that the keys came: it is laid out like this node's inbox. */
        move = job_move(job, job->exchanges[order->id].space, order->part,
                        order->kind == TRANSFER_KV ? order->node : job->host->node);
        assert(move != NULL);
        piece_max = order->kind == TRANSFER_KV ? 2 * move->range_count : 2;
    }
    struct job_send *send = calloc(1, sizeof(*send) + piece_max * sizeof(send->pieces[0]));
    if (send == NULL) {
        return err_origin(-ENOMEM);
    }
    send->of_step = move != NULL;
    send->from_berth = order->kind == TRANSFER_RETURN && job->in_berths[order->id];
    if (send->of_step) {
        job_step_use(job);
    }
    send->bulk.node = order->node;
    send->bulk.priority = send_priority(order);
    send->bulk.piece_count = send_pieces(job, order, move, send->pieces);
    send->bulk.header = (struct bulk_header){.job = job->id,
                                             .generation = job->generation,
                                             .step = order->step,
                                             .count = order->count,
                                             .id = order->id,
                                             .part = (uint16_t)order->part,
                                             .piece = (uint16_t)order->piece,
                                             .kind = bulk_kind_of(order->kind),
                                             .flags = order->nonfinite ? BULK_NONFINITE : 0};
    send_submit(job, send);
    return 0;
}

void job_cancel_transfers(struct job *job)
{
    bulk_forget_job(job->host->bulk, job->id);
    for (struct job_send *send = job->sends; send != NULL; send = send->next) {
        bulk_cancel(job->host->bulk, &send->bulk);
    }
}
