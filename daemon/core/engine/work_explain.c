/* What a step waits for. */
#include "daemon/core/engine/collective.h"
#include "daemon/core/engine/work_private.h"

/* ---- local ranks ---- */

/* What local ranks have contributed to, compared. */
struct progress {
    uint64_t covered[SEQSYNC_LOCAL_RANKS_MAX]; /* by rank: those that have done all that it has */
    uint32_t done[SEQSYNC_LOCAL_RANKS_MAX];
    uint32_t used; /* things that some local rank has contributed to */
};

static void progress_look(struct progress *progress, const struct engine_job *job, uint64_t done)
{
    progress->used += done != 0;
    for (uint32_t i = 0; i < job->local_count; i++) {
        if ((done >> i & 1) != 0) {
            progress->covered[i] &= done;
            progress->done[i]++;
        }
    }
}

static void progress_measure(struct progress *progress, const struct engine_job *job)
{
    *progress = (struct progress){.used = 0};
    for (uint32_t i = 0; i < job->local_count; i++) {
        progress->covered[i] = job->members.ranks;
    }
    for (uint32_t i = 0; i < job->exchange_count; i++) {
        progress_look(progress, job, job->exchanges[i].published);
        progress_look(progress, job, job->exchanges[i].returned);
        progress_look(progress, job, job->exchanges[i].released);
    }
    for (uint32_t i = 0; i < job->bucket_count; i++) {
        progress_look(progress, job, bucket_contributed(&job->buckets[i]));
    }
}

/* Whether some rank has done a true part of what rank @local has. */
static bool is_ahead_of_some(const struct progress *progress, const struct engine_job *job,
                             uint32_t local)
{
    for (uint32_t i = 0; i < job->local_count; i++) {
        if ((progress->covered[i] >> local & 1) != 0 && progress->done[i] < progress->done[local]) {
            return true;
        }
    }
    return false;
}

/* Local ranks that keep keys of other nodes in the place of the next ones; @waiting: those of them
 * that wait for somebody in a collective, as for queries that travel, or else those that do not. */
static uint64_t blockers(const struct engine_job *job, bool waiting)
{
    uint64_t found = berths_blockers(&job->berths, &job->step.plans[SEQSYNC_SPACE_TOKENS]);

    for (uint32_t i = 0; found != 0 && i < job->local_count; i++) {
        if (collective_is_waited(job, job->locals[i].rank) != waiting) {
            found &= ~(UINT64_C(1) << i);
        }
    }
    return found;
}

/* Whether a local rank has come to wait for keys of another node. */
static bool awaits_kv(const struct engine_job *job, const struct exchange *exchange)
{
    struct rank_set missing;

    rank_set_clear(&missing);
    if (exchange->in_berths) {
        return berths_missing(&job->berths, (uint32_t)(exchange - job->exchanges), &missing);
    }
    return exchange->kv == USE_OPEN && exchange->published != 0 &&
           exchange->received_count < job->step.plans[exchange->space].receive_count;
}

/* Whether dK/dV of rank @local's own keys are missing that other nodes return. */
static bool awaits_own_return(const struct engine_job *job, const struct exchange *exchange,
                              uint32_t local)
{
    const struct return_plan *plan = &job->step.plans[exchange->space].returns;
    const int32_t i =
        exchange->returning == USE_OPEN ? returns_find(plan, job->locals[local].rank) : -1;

    return i >= 0 && !rank_set_includes(&exchange->returns.sums[i].received, &plan->needs[i].nodes);
}

/* Something that other local ranks have contributed to and one has not. */
struct lack {
    const char *what; /* NULL: nothing */
    uint32_t id;
    uint32_t turn; /* when in the step it was due */
};

static void lack_look(struct lack *lack, uint32_t local, uint64_t contributed, struct lack found)
{
    if (contributed != 0 && (contributed >> local & 1) == 0 && found.turn < lack->turn) {
        *lack = found;
    }
}

/* The first such thing of rank @local. Releases and buckets come after all passes. */
static struct lack first_missing(const struct engine_job *job, uint32_t local)
{
    struct lack lack = {.turn = UINT32_MAX};

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        const struct exchange *exchange = &job->exchanges[i];
        const uint32_t name = exchange_name(exchange, i);
        lack_look(&lack, local, exchange->published,
                  (struct lack){work_kv, name, exchange->kv_turn});
        lack_look(&lack, local, exchange->returned,
                  (struct lack){work_return, name, exchange->return_turn});
        lack_look(&lack, local, exchange->released,
                  (struct lack){work_release, name, UINT32_MAX - 2});
    }
    for (uint32_t i = 0; i < job->bucket_count; i++) {
        lack_look(&lack, local, bucket_contributed(&job->buckets[i]),
                  (struct lack){work_bucket, i, UINT32_MAX - 1});
    }
    return lack;
}

/* Whether keys that come a few ranks at a time are asked for a second time, in the backward pass.
 */
static bool asks_again(const struct exchange *exchange)
{
    return exchange->in_berths && exchange->turned != 0;
}

/* When rank @local came to wait for what has not arrived from another node; UINT32_MAX = it does
 * not. */
static uint32_t turn_of_wait(const struct engine_job *job, uint32_t local)
{
    uint32_t turn = UINT32_MAX;

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        const struct exchange *exchange = &job->exchanges[i];
        if ((exchange->published >> local & 1) != 0 && !asks_again(exchange) &&
            awaits_kv(job, exchange)) {
            turn = exchange->kv_turn < turn ? exchange->kv_turn : turn;
        }
        if (((exchange->returned >> local & 1) != 0 && awaits_own_return(job, exchange, local)) ||
            (asks_again(exchange) && (exchange->turned >> local & 1) != 0 &&
             awaits_kv(job, exchange))) {
            turn = exchange->return_turn < turn ? exchange->return_turn : turn;
        }
    }
    return turn;
}

bool work_is_held_up(const struct engine_job *job, uint32_t local)
{
    return collective_is_waited(job, job->locals[local].rank) ||
           turn_of_wait(job, local) < first_missing(job, local).turn;
}

uint32_t work_behind(const struct engine_job *job, struct rank_set *ret)
{
    struct progress progress;
    uint32_t count = 0;

    rank_set_clear(ret);
    progress_measure(&progress, job);
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (progress.done[i] < progress.used && !is_ahead_of_some(&progress, job, i) &&
            !work_is_held_up(job, i)) {
            rank_set_add(ret, job->locals[i].rank);
            count++;
        }
    }
    const uint64_t idle = count > 0 ? 0 : blockers(job, /* waiting= */ false);
    for (uint32_t i = 0; i < job->local_count; i++) {
        if ((idle >> i & 1) != 0) {
            rank_set_add(ret, job->locals[i].rank);
            count++;
        }
    }
    return count;
}

void work_explain_behind(const struct engine_job *job, const struct rank_set *ranks,
                         struct text *text)
{
    const bool one = rank_set_count(ranks) == 1;
    char last[64];
    const char *comma = "";

    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct local_rank *local = &job->locals[i];
        const struct lack lack = first_missing(job, i);
        const struct berth *held = berths_held(&job->berths, i);
        if (!rank_set_has(ranks, local->rank)) {
            continue;
        }
        activity_text(&local->last, last, sizeof(last));
        text_add(text, "%s", comma);
        if (!one) {
            text_add(text, "rank %u ", local->rank);
        }
        text_add(text, "%s", last);
        if (lack.what != NULL) {
            text_add(text, ", lacks %s %u", lack.what, lack.id);
        } else if (held != NULL) {
            text_add(text, ", has not released the keys of rank %u", held->holder);
        }
        comma = "; ";
    }
}

/* ---- other nodes ---- */

/* Nodes whose dK/dV partials are missing for sums that local ranks have done their part of; whether
 * there are any. */
static bool awaits_returns(const struct engine_job *job, const struct exchange *exchange,
                           struct rank_set *ret_nodes)
{
    const struct return_plan *plan = &job->step.plans[exchange->space].returns;

    rank_set_clear(ret_nodes);
    for (uint32_t i = 0; exchange->returning == USE_OPEN && i < plan->count; i++) {
        if ((plan->needs[i].ranks & ~exchange->returned) == 0) {
            struct rank_set missing;
            rank_set_minus(&missing, &plan->needs[i].nodes, &exchange->returns.sums[i].received);
            rank_set_join(ret_nodes, &missing);
        }
    }
    return rank_set_next(ret_nodes, 0) != RANK_SET_END;
}

/* What buckets await on the earliest hop that any does; @ret_id: the first such one. */
static struct piece_wait buckets_await(const struct engine_job *job, uint32_t *ret_id)
{
    struct piece_wait earliest = {.hop = PIECE_HOPS_N};

    *ret_id = 0;
    for (uint32_t i = 0; i < job->bucket_count && earliest.hop != PIECE_HOP_PARTIAL; i++) {
        const struct piece_wait wait = bucket_awaits(&job->buckets[i], &job->members);
        if (wait.hop < earliest.hop) {
            earliest = wait;
            *ret_id = i;
        }
    }
    return earliest;
}

static void wait_nodes(const struct engine_job *job, const struct piece_wait *wait,
                       struct rank_set *ret)
{
    const uint16_t *const links[PIECE_LINKS_N] = {[PIECE_MATE] = job->links.mates,
                                                  [PIECE_COVERER] = job->links.coverers,
                                                  [PIECE_OWNER] = job->links.owners};

    rank_set_clear(ret);
    for (uint64_t places = wait->nodes; places != 0; places &= places - 1) {
        rank_set_add(ret, links[wait->link][__builtin_ctzll(places)]);
    }
}

/* Whether all ranks of this node have entered a collective of the job that others have not. */
static bool awaits_entry(const struct engine_job *job)
{
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (job->locals[i].waiting != GATHER_REDUCE) {
            return false;
        }
    }
    return job->local_count < job->world_size;
}

static bool awaits_rows(const struct engine_job *job)
{
    struct rank_set nodes;

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        if (awaits_kv(job, &job->exchanges[i]) || awaits_returns(job, &job->exchanges[i], &nodes) ||
            job->exchanges[i].awaits_frees) {
            return true;
        }
    }
    return false;
}

/* Whether anything is awaited but that others begin a collective, which the conductor knows of. */
static bool awaits_more_than_agreement(const struct engine_job *job)
{
    uint32_t id;

    return awaits_rows(job) || buckets_await(job, &id).hop != PIECE_HOPS_N ||
           collective_across(job, COLLECTIVE_RUNNING) != NULL || awaits_entry(job) ||
           blockers(job, /* waiting= */ true) != 0;
}

uint32_t work_progress(const struct engine_job *job, bool names_one)
{
    struct progress progress;
    uint32_t id, done = UINT32_MAX;
    const uint32_t hop = awaits_rows(job) ? 0 : buckets_await(job, &id).hop;

    if (hop == PIECE_HOPS_N) {
        return UINT32_MAX;
    }
    progress_measure(&progress, job);
    for (uint32_t i = 0; i < job->local_count; i++) {
        done = progress.done[i] < done ? progress.done[i] : done;
    }
    done += job->step.rounds.contributions;
    return 1 + 2 * (done * PIECE_HOPS_N + hop) + (names_one ? 0 : 1);
}

bool work_awaits_peers(const struct engine_job *job)
{
    return collective_across(job, COLLECTIVE_AGREEING) != NULL || awaits_more_than_agreement(job);
}

bool work_awaits_agreement(const struct engine_job *job)
{
    return collective_across(job, COLLECTIVE_AGREEING) != NULL && !awaits_more_than_agreement(job);
}

static void explain_nodes(const struct engine *engine, const struct rank_set *nodes,
                          struct text *text, int32_t *ret_node)
{
    text_nodes(text, nodes, engine->config.node_names);
    *ret_node = rank_set_count(nodes) == 1 ? (int32_t)rank_set_next(nodes, 0) : -1;
}

void work_explain(const struct engine *engine, const struct engine_job *job, char *ret, size_t size,
                  int32_t *ret_rank, int32_t *ret_node)
{
    const struct collective *moving = collective_across(job, COLLECTIVE_RUNNING);
    const struct collective *begun = collective_across(job, COLLECTIVE_AGREEING);
    struct rank_set missing, nodes;
    struct text text;

    *ret_rank = -1;
    *ret_node = -1;
    text_init(&text, ret, size);
    if (moving != NULL) { /* who waits for its members waits for that */
        text_add(&text, "the data of a collective of ");
        text_ranks(&text, &moving->group);
        return;
    }
    for (uint32_t i = 0; i < job->exchange_count; i++) {
        const struct exchange *exchange = &job->exchanges[i];
        if (awaits_kv(job, exchange)) {
            if (exchange->in_berths) {
                rank_set_clear(&missing);
                (void)berths_missing(&job->berths, i, &missing);
            } else {
                exchange_missing(exchange, &job->step.plans[exchange->space], &missing);
            }
            text_add(&text, "the keys and values of exchange %u from ", exchange_name(exchange, i));
            text_ranks_at(&text, &missing, &job->roster);
            *ret_rank = rank_set_count(&missing) == 1 ? (int32_t)rank_set_next(&missing, 0) : -1;
            *ret_node = *ret_rank >= 0 ? (int32_t)job->rank_nodes[*ret_rank] : -1;
            return;
        }
    }
    for (uint32_t i = job->exchange_count; i-- > 0;) { /* in the order of the backward pass */
        if (awaits_returns(job, &job->exchanges[i], &nodes)) {
            text_add(&text, "the dK/dV of exchange %u from ", exchange_name(&job->exchanges[i], i));
            explain_nodes(engine, &nodes, &text, ret_node);
            return;
        }
    }
    for (uint32_t i = 0; i < job->exchange_count; i++) {
        const struct exchange *exchange = &job->exchanges[i];
        if (exchange->awaits_frees) {
            rank_set_minus(&nodes, &job->step.plans[exchange->space].neighbours,
                           &exchange->freed[(exchange->round + 1) % 2]);
            text_add(&text, "%s %u by ", work_release, exchange->layer);
            explain_nodes(engine, &nodes, &text, ret_node);
            return;
        }
    }
    uint32_t bucket;
    const struct piece_wait wait = buckets_await(job, &bucket);
    if (wait.hop != PIECE_HOPS_N) {
        text_add(&text, "the %s of bucket %u from ",
                 wait.hop <= PIECE_HOP_TEAM_PARTIAL ? "partial sum" : "result", bucket);
        wait_nodes(job, &wait, &nodes);
        explain_nodes(engine, &nodes, &text, ret_node);
        return;
    }
    const uint64_t waiting = blockers(job, /* waiting= */ true);
    if (begun != NULL) {
        text_add(&text, "others to begin a collective of ");
        text_ranks(&text, &begun->group);
    } else if (waiting != 0) {
        text_add(&text, "others to begin a collective that rank %u has begun",
                 job->locals[__builtin_ctzll(waiting)].rank);
    } else {
        text_add(&text, "%s", awaits_entry(job) ? "others to enter a collective" : "nothing");
    }
}
