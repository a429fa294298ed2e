/*
 * What ranks hold and hand over of a layer by heads. Keys are read and carried as
 * client/lib/share.h has it; here are no lists of them, but how many there are, and how often each
 * leaves its rank.
 */
#include "daemon/plan/cost/heads.h"

#include <string.h>

/* How heads are dealt. In parts of 1/P a rank has H of all, and a head P. */
struct deal {
    struct seqsync_cut cuts[SEQSYNC_RANKS_MAX + 1];
    uint32_t nodes[SEQSYNC_RANKS_MAX]; /* in a job on one node, each rank is one by itself */
    int64_t ranks;
    int64_t heads;
    int64_t heads_kv;
};

/* Keys of a K/V head that somebody reads, each once: from the first key behind one cut to the last
 * one before another. */
struct key_runs {
    struct {
        uint32_t from;
        uint32_t to;
    } items[SEQSYNC_RANKS_MAX]; /* each has queries of its own */
    uint32_t count;
};

/* How many carried runs begin, or end, before a token. */
struct marks {
    int64_t tokens[SEQSYNC_RANKS_MAX + 1]; /* of the cuts, ascending */
    int64_t counts[SEQSYNC_RANKS_MAX + 1]; /* at the cut; once summed up, at it and before it */
    int64_t sums[SEQSYNC_RANKS_MAX + 1];   /* of the tokens of these */
};

/* Rows of one head each that a rank has: queries, and the keys that they see; keys that come to it
 * from other nodes, for all ranks of its own; and those that it hands on to these. */
struct head_rows {
    int64_t queries;
    int64_t keys;
    int64_t carried;
    int64_t passed;
};

struct count {
    struct deal deal;
    struct marks begins;
    struct marks ends;
    struct head_rows rows[SEQSYNC_RANKS_MAX];
    int64_t carried_kv[SEQSYNC_RANKS_MAX]; /* [node]: the last K/V head that a rank of it carries */
};

static double max_double(double a, double b)
{
    return a > b ? a : b;
}

/* ---- runs ---- */

static void runs_merge(struct key_runs *runs, const struct seqsync_cut *cuts, uint32_t from,
                       uint32_t to)
{
    uint32_t kept = 0;

    for (uint32_t i = 0; i < runs->count; i++) {
        const uint32_t other_from = runs->items[i].from, other_to = runs->items[i].to;
        if (cuts[other_from].key_first <= cuts[to].key_end &&
            cuts[from].key_first <= cuts[other_to].key_end) {
            from = other_from < from ? other_from : from;
            to = other_to > to ? other_to : to;
        } else {
            runs->items[kept++] = runs->items[i];
        }
    }
    runs->items[kept].from = from;
    runs->items[kept].to = to;
    runs->count = kept + 1;
}

static int64_t runs_rows(const struct key_runs *runs, const struct seqsync_cut *cuts)
{
    int64_t rows = 0;

    for (uint32_t i = 0; i < runs->count; i++) {
        rows += cuts[runs->items[i].to].key_end - cuts[runs->items[i].from].key_first;
    }
    return rows;
}

/* The first query head that reads @kv, or one behind it. */
static int64_t first_head(const struct deal *deal, int64_t kv)
{
    return (kv * deal->heads + deal->heads_kv - 1) / deal->heads_kv;
}

/* Adds the keys of a K/V head that a rank reads. Gives its queries of the heads that read it. */
static int64_t read_keys(const struct deal *deal, int64_t rank, int64_t kv, struct key_runs *runs)
{
    const int64_t ranks = deal->ranks, begin = rank * deal->heads, end = begin + deal->heads;
    const int64_t head_end = first_head(deal, kv + 1);
    int64_t head = first_head(deal, kv), queries = 0;

    for (head = head > begin / ranks ? head : begin / ranks; head < head_end; head++) {
        const int64_t at = head * ranks;
        if (at >= end) {
            break;
        }
        const int64_t from = begin > at ? begin - at : 0, to = end - at < ranks ? end - at : ranks;
        if (deal->cuts[from].query < deal->cuts[to].query) {
            queries += deal->cuts[to].query - deal->cuts[from].query;
            runs_merge(runs, deal->cuts, (uint32_t)from, (uint32_t)to);
        }
    }
    return queries;
}

/* ---- carrying ---- */

/* @rank is the first of its node that reads the head. Those that do follow each other, but for
 * ranks of other nodes. */
static void carry_keys(struct count *count, int64_t rank, int64_t kv)
{
    const struct deal *deal = &count->deal;
    const int64_t end = first_head(deal, kv + 1) * deal->ranks;
    struct key_runs carried = {.count = 0};

    for (int64_t i = rank; i < deal->ranks && i * deal->heads < end; i++) {
        struct key_runs own;
        own.count = 0;
        if (deal->nodes[i] == deal->nodes[rank]) {
            (void)read_keys(deal, i, kv, &own);
            count->rows[rank].passed += runs_rows(&own, deal->cuts);
            for (uint32_t k = 0; k < own.count; k++) {
                runs_merge(&carried, deal->cuts, own.items[k].from, own.items[k].to);
            }
        }
    }
    count->rows[rank].carried += runs_rows(&carried, deal->cuts);
    for (uint32_t i = 0; i < carried.count; i++) {
        count->begins.counts[carried.items[i].from]++;
        count->ends.counts[carried.items[i].to]++;
    }
}

static void count_rank(struct count *count, int64_t rank)
{
    const struct deal *deal = &count->deal;
    const int64_t last_head = ((rank + 1) * deal->heads - 1) / deal->ranks;
    const int64_t last = last_head * deal->heads_kv / deal->heads;
    int64_t *carried = &count->carried_kv[deal->nodes[rank]];

    for (int64_t kv = rank * deal->heads / deal->ranks * deal->heads_kv / deal->heads; kv <= last;
         kv++) {
        struct key_runs own;
        own.count = 0;
        count->rows[rank].queries += read_keys(deal, rank, kv, &own);
        count->rows[rank].keys += runs_rows(&own, deal->cuts);
        if (own.count > 0 && kv > *carried) {
            *carried = kv;
            carry_keys(count, rank, kv);
        }
    }
}

/* ---- how often keys leave ---- */

static void marks_sum_up(struct marks *marks, int64_t cuts)
{
    marks->sums[0] = marks->counts[0] * marks->tokens[0];
    for (int64_t i = 1; i < cuts; i++) {
        marks->sums[i] = marks->sums[i - 1] + marks->counts[i] * marks->tokens[i];
        marks->counts[i] += marks->counts[i - 1];
    }
}

/* Tokens from each mark to @token, of all marks before it. */
static int64_t marks_before(const struct marks *marks, int64_t cuts, int64_t token)
{
    int64_t low = 0, high = cuts;

    while (low < high) {
        const int64_t middle = low + (high - low) / 2;
        if (marks->tokens[middle] < token) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low > 0 ? marks->counts[low - 1] * token - marks->sums[low - 1] : 0;
}

/* Rows of one head that a rank gives to those who carry its keys. */
static int64_t rows_leaving(const struct count *count, const struct plan_part *part)
{
    const int64_t cuts = count->deal.ranks + 1;
    int64_t rows = 0;

    for (uint32_t i = 0; i < part->chunk_count; i++) {
        const int64_t first = part->chunks[i].first, end = first + part->chunks[i].count;
        rows += marks_before(&count->begins, cuts, end) - marks_before(&count->ends, cuts, end);
        rows -= marks_before(&count->begins, cuts, first) - marks_before(&count->ends, cuts, first);
    }
    return rows;
}

/* ---- all of it ---- */

static void count_init(struct count *count, const struct plan *plan, const struct plan_model *model)
{
    struct deal *deal = &count->deal;
    bool is_one_node = true;

    memset(count, 0, sizeof(*count));
    deal->ranks = plan->rank_count;
    deal->heads = model->heads;
    deal->heads_kv = model->heads_kv;
    heads_cut(plan, deal->cuts);
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        is_one_node &= plan->rank_nodes[r] == plan->rank_nodes[0];
    }
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        deal->nodes[r] = is_one_node ? r : plan->rank_nodes[r];
        count->carried_kv[deal->nodes[r]] = -1;
    }
    for (uint32_t i = 0; i <= plan->rank_count; i++) {
        count->begins.tokens[i] = deal->cuts[i].key_first;
        count->ends.tokens[i] = deal->cuts[i].key_end;
    }
}

void heads_memory(const struct plan *plan, const struct plan_model *model, struct heads_memory *ret)
{
    const struct plan_space *space = &plan->spaces[SEQSYNC_SPACE_TOKENS];
    const double element = (double)model->head_dim * model->element_bytes;
    struct count count;

    count_init(&count, plan, model);
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        count_rank(&count, r);
    }
    marks_sum_up(&count.begins, count.deal.ranks + 1);
    marks_sum_up(&count.ends, count.deal.ranks + 1);
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        const struct head_rows *rows = &count.rows[r];
        const struct plan_part *part = &space->parts[r];
        const double by_tokens =
            (double)part->rows * model->heads + 2 * (double)rows_leaving(&count, part);
        const double by_heads = (double)rows->queries + 2 * (double)rows->carried;
        const double in_node = 2 * max_double((double)rows->passed, (double)rows->keys);
        /* dO travels with the log-sum-exp and delta. */
        const double d_o = max_double((double)part->rows * model->heads, (double)rows->queries) *
                           (element + 2. * model->element_bytes);
        ret[r].working = element * (double)(3 * rows->queries + 4 * rows->keys);
        /* What is given first comes back in the end, and the other way around. */
        ret[r].sent = max_double(element * max_double(by_tokens, by_heads), d_o);
        ret[r].handed = 2 * max_double(ret[r].sent, element * in_node);
    }
}
