/*
 * Tokens and heads change places by an all-to-all. Both sides are lists of runs: of tokens in all
 * heads, as ranks hold them, or in one, as heads are dealt. What goes from one rank to another is
 * where a run of the one and a run of the other overlap, in the order of both lists, which all
 * ranks know.
 *
 * Keys that come from afar go to their carriers (share.h), and from there to the ranks of the node
 * by a second all-to-all, among these; their gradients the other way around.
 */
#include <seqsync/heads.h>

#include "client/lib/session_private.h"

#include <stdlib.h>
#include <string.h>

/* Tensors are sent as whole words of this size, so that f32 after bf16 stays aligned. */
#define WORD ((int64_t)sizeof(float))
#define HEADS_MAX 65536
#define HEAD_DIM_MAX 65536

/* Whose runs they are. */
enum place {
    PLACE_ROWS, /* own tokens in all heads */
    PLACE_QUERIES,
    PLACE_KEYS,
    PLACE_CARRIED,
};

/* A tensor on its way from place to place. */
struct way {
    enum place from_place;
    enum place to_place;
    char *from;
    char *to;
    int64_t from_stride; /* of a token, in bytes */
    int64_t to_stride;
    int64_t dim; /* bytes of a token in one head */
    bool sum;    /* what comes is f32 and is added, in the order of ranks */
};

struct side {
    const struct seqsync_head_run *runs;
    uint32_t count;
};

/* Ways that are gone together, by all ranks or by those of a node. */
struct travel {
    struct seqsync_step *step;
    const struct seqsync__share *share;
    const struct way *ways;
    uint32_t way_count;
    const struct seqsync_group *group; /* NULL: all ranks */
};

static int32_t member_count(const struct travel *travel)
{
    return travel->group != NULL ? travel->group->count : travel->step->session->world_size;
}

static int32_t member(const struct travel *travel, int32_t i)
{
    return travel->group != NULL ? travel->group->ranks[i] : i;
}

static struct side side_of(const struct travel *travel, enum place place, int32_t rank)
{
    const struct seqsync__holders *holders = &travel->step->holders;
    const struct seqsync__runs *runs = place == PLACE_QUERIES ? &travel->share->queries
                                       : place == PLACE_KEYS  ? &travel->share->keys
                                                              : &travel->share->carried;

    if (place == PLACE_ROWS) {
        return (struct side){&holders->runs[holders->first[rank]],
                             holders->first[rank + 1] - holders->first[rank]};
    }
    return (struct side){runs->items + runs->first[rank],
                         runs->first[rank + 1] - runs->first[rank]};
}

/* ---- what two ranks have in common ---- */

enum act { ACT_COUNT, ACT_PACK, ACT_UNPACK };

/* The row of token @first in @run, and of a run of all heads the place of @head in it. */
static int64_t at(const struct seqsync_head_run *run, int64_t first, int32_t head, int64_t stride,
                  int64_t dim)
{
    return (run->row + first - run->first) * stride + (run->head < 0 ? head * dim : 0);
}

static void pack(const struct way *way, const char *from, int64_t count, char *packed)
{
    for (int64_t t = 0; t < count; t++) {
        memcpy(packed + t * way->dim, from + t * way->from_stride, (size_t)way->dim);
    }
}

static void add(float *to, const float *from, int64_t count)
{
    for (int64_t i = 0; i < count; i++) {
        to[i] += from[i];
    }
}

static void unpack(const struct way *way, char *to, int64_t count, const char *packed)
{
    for (int64_t t = 0; t < count; t++) {
        void *row = to + t * way->to_stride;
        const void *from = packed + t * way->dim;
        if (way->sum) {
            add(row, from, way->dim / WORD);
        } else {
            memcpy(row, from, (size_t)way->dim);
        }
    }
}

/* All that goes one way between two ranks: how many words. @packed holds them, unless they are
 * only counted. At most one side has runs of all heads, whose number grows with the sequences; the
 * other has a few runs for each head of one rank. The time is thus linear in the sequences. */
static int64_t travel_way(const struct way *way, struct side from, struct side to, enum act act,
                          char *packed)
{
    int64_t bytes = 0;

    for (uint32_t i = 0; i < from.count; i++) {
        const struct seqsync_head_run *a = &from.runs[i];
        for (uint32_t k = 0; k < to.count; k++) {
            const struct seqsync_head_run *b = &to.runs[k];
            const int64_t a_end = a->first + a->count, b_end = b->first + b->count;
            const int64_t first = a->first > b->first ? a->first : b->first;
            const int64_t count = (a_end < b_end ? a_end : b_end) - first;
            const int32_t head = a->head < 0 ? b->head : a->head;
            if (count <= 0 || (b->head >= 0 && b->head != head)) {
                continue;
            }
            if (act == ACT_PACK) {
                pack(way, way->from + at(a, first, head, way->from_stride, way->dim), count,
                     packed + bytes);
            } else if (act == ACT_UNPACK) {
                unpack(way, way->to + at(b, first, head, way->to_stride, way->dim), count,
                       packed + bytes);
            }
            bytes += count * way->dim;
        }
    }
    return (bytes + WORD - 1) / WORD;
}

static int64_t travel_pair(const struct travel *travel, int32_t from, int32_t to, enum act act,
                           float *packed)
{
    int64_t elements = 0;

    for (uint32_t i = 0; i < travel->way_count; i++) {
        const struct way *way = &travel->ways[i];
        elements += travel_way(way, side_of(travel, way->from_place, from),
                               side_of(travel, way->to_place, to), act,
                               packed != NULL ? (char *)(packed + elements) : NULL);
    }
    return elements;
}

/* ---- the journey ---- */

/* Views of what goes to each member, and of what comes, in shared memory, which need not be copied
 * again. */
static int travel_views(const struct travel *travel, struct seqsync_view *to_each,
                        struct seqsync_view *from_each)
{
    struct seqsync_session *session = travel->step->session;
    int64_t out = 0, in = 0;

    for (int32_t i = 0; i < member_count(travel); i++) {
        const int64_t given =
            travel_pair(travel, session->rank, member(travel, i), ACT_COUNT, NULL);
        const int64_t taken =
            travel_pair(travel, member(travel, i), session->rank, ACT_COUNT, NULL);
        to_each[i] = seqsync_view_range(out, given);
        from_each[i] = seqsync_view_range(in, taken);
        out += given;
        in += taken;
    }
    /* One more each: there is a buffer also where nothing travels. */
    const int r =
        seqsync__buffer_fit(session, &session->changing[0], ((uint64_t)out + 1) * sizeof(float));
    return r != 0 ? r
                  : seqsync__buffer_fit(session, &session->changing[1],
                                        ((uint64_t)in + 1) * sizeof(float));
}

static int travel_run(const struct travel *travel)
{
    struct seqsync_session *session = travel->step->session;
    const int32_t count = member_count(travel);
    struct seqsync_view *to_each = calloc((size_t)count, sizeof(*to_each));
    struct seqsync_view *from_each = calloc((size_t)count, sizeof(*from_each));
    int r = to_each != NULL && from_each != NULL
                ? travel_views(travel, to_each, from_each)
                : seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");

    if (r == 0) {
        float *out = seqsync_buffer_data(session->changing[0]);
        float *in = seqsync_buffer_data(session->changing[1]);
        for (int32_t i = 0; i < count; i++) {
            (void)travel_pair(travel, session->rank, member(travel, i), ACT_PACK,
                              out + to_each[i].offset);
        }
        r = seqsync_all_to_all(session, travel->group, out, to_each, in, from_each, SEQSYNC_F32);
        for (int32_t i = 0; r == 0 && i < count; i++) {
            (void)travel_pair(travel, member(travel, i), session->rank, ACT_UNPACK,
                              in + from_each[i].offset);
        }
    }
    free(to_each);
    free(from_each);
    return r;
}

/* ---- carriers ---- */

static int64_t rows_of(const struct seqsync__runs *runs, int32_t rank)
{
    const uint32_t end = runs->first[rank + 1];

    return end > runs->first[rank] ? runs->items[end - 1].row + runs->items[end - 1].count : 0;
}

/* Between what each rank of the node carries and what it reads. */
static int hand_on(const struct travel *journey, const struct way *ways, uint32_t count)
{
    const struct part *part = &journey->step->part;
    int32_t ranks[SEQSYNC_LOCAL_RANKS_MAX];
    const struct seqsync_group group = {ranks, (int32_t)part->local_count};
    struct travel travel = *journey;

    for (uint32_t i = 0; i < part->local_count; i++) {
        ranks[i] = (int32_t)part->local_ranks[i];
    }
    travel.group = &group;
    travel.ways = ways;
    travel.way_count = count;
    return travel_run(&travel);
}

/* ---- calls ---- */

static int share_get(struct seqsync_step *step, const struct seqsync_heads *heads,
                     struct seqsync__share **ret)
{
    int r = seqsync__step_check(step);

    if (r != 0) {
        return r;
    }
    struct seqsync_session *session = step->session;
    if (heads == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "heads is NULL");
    }
    if (heads->heads < 1 || heads->heads > HEADS_MAX) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "heads.heads is %d, but must be 1 to %d",
                             heads->heads, HEADS_MAX);
    }
    if (heads->heads_kv < 1 || heads->heads_kv > heads->heads) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "heads.heads_kv is %d, but must be 1 to %d", heads->heads_kv,
                             heads->heads);
    }
    struct seqsync__share *share = step->shares;
    while (share != NULL &&
           (share->heads.heads != heads->heads || share->heads.heads_kv != heads->heads_kv)) {
        share = share->next;
    }
    if (share == NULL) {
        r = seqsync__holders_ask(step);
        if (r != 0) {
            return r;
        }
        share = seqsync__share_new(&(struct seqsync__deal){.heads = *heads,
                                                           .ranks = session->world_size,
                                                           .nodes = step->holders.nodes,
                                                           .cuts = step->part.cuts});
        if (share == NULL) {
            return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
        }
        share->next = step->shares;
        step->shares = share;
    }
    *ret = share;
    return 0;
}

int seqsync_heads_own(struct seqsync_step *step, const struct seqsync_heads *heads, uint32_t kv,
                      const struct seqsync_head_run **ret_runs, uint32_t *ret_count)
{
    struct seqsync__share *share = NULL;
    int r = seqsync__step_check(step);

    r = r != 0 ? r : seqsync__results_check(step->session, ret_runs, ret_count);
    r = r != 0 ? r : share_get(step, heads, &share);
    if (r == 0) {
        const struct seqsync__runs *runs = kv != 0 ? &share->keys : &share->queries;
        const uint32_t first = runs->first[step->session->rank];
        *ret_runs = runs->items + first;
        *ret_count = runs->first[step->session->rank + 1] - first;
    }
    return r;
}

/* A call's ways, as those of seqsync_heads_gather(): from rows, and from carriers on. */
struct change {
    struct travel travel;
    struct way *ways;  /* [count] */
    struct way *hands; /* [hand_count]; of K/V heads, if this node's ranks hand them on */
    uint32_t hand_count;
    char *carried;
};

static void change_deinit(struct change *change)
{
    free(change->ways);
    free(change->hands);
    free(change->carried);
}

static int field_check(struct seqsync_session *session, uint32_t index, const char *name,
                       int64_t value, int64_t least, int64_t most)
{
    if (value >= least && value <= most) {
        return 0;
    }
    return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                         "tensors[%u].%s is %lld, but must be %lld to %lld", index, name,
                         (long long)value, (long long)least, (long long)most);
}

static int tensor_check(const struct travel *travel, const struct seqsync_head_tensor *tensor,
                        uint32_t index, bool scatters)
{
    struct seqsync_session *session = travel->step->session;
    const struct seqsync__share *share = travel->share;
    const int64_t heads = tensor->kv != 0 ? share->heads.heads_kv : share->heads.heads;
    const int64_t rows = travel->step->part.spaces[SEQSYNC_SPACE_TOKENS].rows;
    const int64_t run_rows =
        rows_of(tensor->kv != 0 ? &share->keys : &share->queries, session->rank);
    const bool is_summed = scatters && tensor->kv != 0;
    const bool is_half = tensor->dtype == SEQSYNC_BF16 || tensor->dtype == SEQSYNC_F16;
    int r = field_check(session, index, "head_dim", tensor->head_dim, 1, HEAD_DIM_MAX);

    r = r != 0 ? r : field_check(session, index, "kv", tensor->kv, 0, 1);
    r = r != 0 ? r : field_check(session, index, "accumulate", tensor->accumulate, 0, is_summed);
    r = r != 0 ? r
               : field_check(session, index, "stride", tensor->stride, heads * tensor->head_dim,
                             INT64_MAX / WORD / (rows + 1));
    if (r == 0 && tensor->dtype != SEQSYNC_F32 && (is_summed || !is_half)) {
        r = seqsync__fail(session, SEQSYNC_ERR_INVALID,
                          "tensors[%u].dtype is %u, but must be 1 (f32)%s", index, tensor->dtype,
                          is_summed ? " for K/V heads, which are summed" : ", 4 (bf16) or 5 (f16)");
    }
    if (r == 0 && tensor->rows == NULL && rows > 0) {
        r = seqsync__fail(session, SEQSYNC_ERR_INVALID,
                          "tensors[%u].rows is NULL, but this rank has %lld rows", index,
                          (long long)rows);
    }
    if (r == 0 && tensor->runs == NULL && run_rows > 0) {
        r = seqsync__fail(session, SEQSYNC_ERR_INVALID,
                          "tensors[%u].runs is NULL, but this rank's runs have %lld rows", index,
                          (long long)run_rows);
    }
    return r;
}

/* Rounded up to whole words. */
static int64_t carried_bytes(const struct seqsync_head_tensor *tensor, int64_t rows)
{
    const int64_t bytes = rows * tensor->head_dim * (int64_t)seqsync_dtype_bytes(tensor->dtype);

    return tensor->kv != 0 ? (bytes + WORD - 1) / WORD * WORD : 0;
}

/* Keys come to what is carried, and go on from there. */
static void change_hand(struct change *change, struct way *way, char *carried)
{
    struct way *hand = &change->hands[change->hand_count++];

    *hand = *way;
    hand->from_place = PLACE_CARRIED;
    hand->to_place = PLACE_KEYS;
    hand->from = carried;
    hand->from_stride = way->dim;
    way->to = carried;
}

static int change_init(struct change *change, struct seqsync_step *step,
                       const struct seqsync_heads *heads, const struct seqsync_head_tensor *tensors,
                       uint32_t count, bool scatters)
{
    struct seqsync__share *share = NULL;
    int r = share_get(step, heads, &share);

    *change = (struct change){.travel = {.step = step}};
    if (r != 0) {
        return r;
    }
    struct seqsync_session *session = step->session;
    const bool hands_on = share->hands_on[step->holders.nodes[session->rank]];
    const int64_t carried = hands_on ? rows_of(&share->carried, session->rank) : 0;
    int64_t bytes = 0;
    change->travel.share = share;
    if (tensors == NULL && count > 0) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "tensors is NULL, but count is %u",
                             count);
    }
    for (uint32_t i = 0; i < count; i++) {
        r = tensor_check(&change->travel, &tensors[i], i, scatters);
        if (r != 0) {
            return r;
        }
        bytes += carried_bytes(&tensors[i], carried);
    }
    change->ways = calloc((size_t)count + 1, sizeof(*change->ways));
    change->hands = calloc((size_t)count + 1, sizeof(*change->hands));
    change->carried = calloc((size_t)bytes + 1, 1);
    if (change->ways == NULL || change->hands == NULL || change->carried == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    change->travel.ways = change->ways;
    change->travel.way_count = count;
    char *free_carried = change->carried;
    for (uint32_t i = 0; i < count; i++) {
        const struct seqsync_head_tensor *tensor = &tensors[i];
        const int64_t element = (int64_t)seqsync_dtype_bytes(tensor->dtype);
        change->ways[i] = (struct way){.from_place = PLACE_ROWS,
                                       .to_place = tensor->kv != 0 ? PLACE_CARRIED : PLACE_QUERIES,
                                       .from = tensor->rows,
                                       .to = tensor->runs,
                                       .from_stride = tensor->stride * element,
                                       .to_stride = tensor->head_dim * element,
                                       .dim = tensor->head_dim * element};
        if (tensor->kv != 0 && hands_on) {
            change_hand(change, &change->ways[i], free_carried);
            free_carried += carried_bytes(tensor, carried);
        }
    }
    return 0;
}

int seqsync_heads_gather_tensors(struct seqsync_step *step, const struct seqsync_heads *heads,
                                 const struct seqsync_head_tensor *tensors, uint32_t count)
{
    struct change change;
    int r = change_init(&change, step, heads, tensors, count, /* scatters= */ false);

    r = r != 0 ? r : travel_run(&change.travel);
    if (r == 0 && change.hand_count > 0) {
        r = hand_on(&change.travel, change.hands, change.hand_count);
    }
    change_deinit(&change);
    return r;
}

/* Of keys there are several shares, which are added. Clears @width bytes of @rows rows first. */
static void turn_back(struct way *way, int64_t rows, int64_t width)
{
    *way = (struct way){.from_place = way->to_place,
                        .to_place = way->from_place,
                        .from = way->to,
                        .to = way->from,
                        .from_stride = way->to_stride,
                        .to_stride = way->from_stride,
                        .dim = way->dim,
                        .sum = way->to_place != PLACE_QUERIES};
    for (int64_t row = 0; way->sum && row < rows; row++) {
        memset(way->to + row * way->to_stride, 0, (size_t)width);
    }
}

int seqsync_heads_scatter_tensors(struct seqsync_step *step, const struct seqsync_heads *heads,
                                  const struct seqsync_head_tensor *tensors, uint32_t count)
{
    struct change change;
    int r = change_init(&change, step, heads, tensors, count, /* scatters= */ true);

    for (uint32_t i = 0; r == 0 && i < count; i++) {
        turn_back(&change.ways[i],
                  tensors[i].accumulate != 0 ? 0 : step->part.spaces[SEQSYNC_SPACE_TOKENS].rows,
                  (int64_t)heads->heads_kv * change.ways[i].dim);
    }
    for (uint32_t i = 0; r == 0 && i < change.hand_count; i++) {
        turn_back(&change.hands[i], /* rows= */ 0, 0); /* what is carried is 0 */
    }
    if (r == 0 && change.hand_count > 0) {
        r = hand_on(&change.travel, change.hands, change.hand_count);
    }
    r = r != 0 ? r : travel_run(&change.travel);
    change_deinit(&change);
    return r;
}

/* seqsync_heads_gather() or seqsync_heads_scatter(). */
static int move_f32(struct seqsync_step *step, const struct seqsync_heads *heads,
                    const struct seqsync_head_rows *rows, uint32_t count, bool scatters)
{
    int r = seqsync__step_check(step);

    if (r != 0) {
        return r;
    }
    struct seqsync_head_tensor *tensors = NULL;
    if (rows != NULL) {
        tensors = calloc((size_t)count + 1, sizeof(*tensors));
        if (tensors == NULL) {
            return seqsync__fail(step->session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
        }
    }
    for (uint32_t i = 0; rows != NULL && i < count; i++) {
        tensors[i] = (struct seqsync_head_tensor){.rows = rows[i].rows,
                                                  .runs = rows[i].runs,
                                                  .stride = rows[i].stride,
                                                  .head_dim = rows[i].head_dim,
                                                  .kv = rows[i].kv,
                                                  .dtype = SEQSYNC_F32};
    }
    r = scatters ? seqsync_heads_scatter_tensors(step, heads, tensors, count)
                 : seqsync_heads_gather_tensors(step, heads, tensors, count);
    free(tensors);
    return r;
}

int seqsync_heads_gather(struct seqsync_step *step, const struct seqsync_heads *heads,
                         const struct seqsync_head_rows *tensors, uint32_t count)
{
    return move_f32(step, heads, tensors, count, /* scatters= */ false);
}

int seqsync_heads_scatter(struct seqsync_step *step, const struct seqsync_heads *heads,
                          const struct seqsync_head_rows *tensors, uint32_t count)
{
    return move_f32(step, heads, tensors, count, /* scatters= */ true);
}
