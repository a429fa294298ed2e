#include "daemon/plan/model/profile.h"

/* Costs of a batch stay below 2^63: pairs are at most 2^56 in each space, and weights together at
 * most WEIGHT_MAX in each. */
#define WEIGHT_MAX 16

static int64_t min_i64(int64_t a, int64_t b)
{
    return a < b ? a : b;
}

static int64_t max_i64(int64_t a, int64_t b)
{
    return a > b ? a : b;
}

static int64_t common_divisor(int64_t a, int64_t b)
{
    while (b != 0) {
        const int64_t rest = a % b;
        a = b;
        b = rest;
    }
    return a;
}

struct weights weights_of(const struct plan_input *input)
{
    struct weights weights = {0};
    int64_t divisor = 0, most = 1;
    uint64_t all = 0;

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        all += input->layers[s];
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        if (geometry_has(input->batch, s)) {
            weights.spaces[s] = all > 0 ? input->layers[s] : 1;
            divisor = common_divisor(weights.spaces[s], divisor);
        }
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        weights.spaces[s] = divisor > 0 ? weights.spaces[s] / divisor : 0;
        most = weights.spaces[s] > most ? weights.spaces[s] : most;
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        if (most > WEIGHT_MAX) {
            /* Rounded up, so that no layer is forgotten. */
            weights.spaces[s] = (weights.spaces[s] * WEIGHT_MAX + most - 1) / most;
        }
        weights.layers += seqsync_space_is_tokens(s) ? weights.spaces[s] : 0;
    }
    if (weights.layers == 0) {
        /* Nobody attends to tokens. They still are what is to be shared out. */
        weights.spaces[SEQSYNC_SPACE_TOKENS] = weights.layers = 1;
    }
    return weights;
}

struct profile profile_of(const struct plan_input *input, const struct weights *weights,
                          uint32_t sequence)
{
    const struct seqsync_sequence *of = &input->batch->sequences[sequence];
    struct profile profile = {
        .tokens = of->tokens,
        .token_cost = weights->spaces[SEQSYNC_SPACE_CONTEXT] * of->context_tokens +
                      weights->layers * input->token_work,
    };

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        if (seqsync_space_is_tokens(s) && weights->spaces[s] > 0) {
            profile.sights[profile.sight_count++] = (struct profile_sight){
                .sight = geometry_sight(input->batch, s, sequence), .weight = weights->spaces[s]};
        }
    }
    return profile;
}

/* Puts @first among the ascending firsts of @steps[count], once. The new count. */
static uint32_t add_edge(struct profile_step *steps, uint32_t count, int64_t first)
{
    uint32_t at = count;

    while (at > 0 && steps[at - 1].first > first) {
        at--;
    }
    if (at > 0 && steps[at - 1].first == first) {
        return count;
    }
    for (uint32_t i = count; i > at; i--) {
        steps[i] = steps[i - 1];
    }
    steps[at] = (struct profile_step){.first = first,
                                      .keys = {.first = SEQSYNC_TOKENS_MAX},
                                      .low = SEQSYNC_TOKENS_MAX,
                                      .high = -SEQSYNC_TOKENS_MAX};
    return count + 1;
}

/* The step that holds query @q. */
static uint32_t find_step(const struct profile_sight *at, int64_t q)
{
    uint32_t low = 0, high = at->step_count;

    while (low + 1 < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (at->steps[middle].first <= q) {
            low = middle;
        } else {
            high = middle;
        }
    }
    return low;
}

/* Pairs of all queries before @q, which is in @step or just behind it. */
static int64_t step_pairs(const struct profile_step *step, int64_t q)
{
    const int64_t count = q - step->first;

    return step->pairs + count * step->width + count * (count - 1) / 2 * step->slope;
}

/* The first query from which on the band, not the rectangle, gives the first key. */
static int64_t low_bend(const struct rect *rect, const struct reach *reach)
{
    return rect->k_first + reach->before;
}

/* The first query from which on the rectangle, not the band, gives the last key. */
static int64_t high_bend(const struct rect *rect, const struct reach *reach)
{
    return rect->k_end - 1 - reach->after;
}

/* Adds what a rectangle shows to the queries of @step, which all lie in it. */
static void step_add(struct profile_step *step, const struct rect *rect, const struct reach *reach)
{
    const int64_t q = step->first;

    step->width +=
        min_i64(rect->k_end, q + reach->after + 1) - max_i64(rect->k_first, q - reach->before);
    if (q >= low_bend(rect, reach)) {
        step->slope--;
        step->low = min_i64(step->low, -reach->before);
    } else {
        step->keys.first = min_i64(step->keys.first, rect->k_first);
    }
    if (q < high_bend(rect, reach)) {
        step->slope++;
        step->high = max_i64(step->high, reach->after);
    } else {
        step->keys.end = max_i64(step->keys.end, rect->k_end);
    }
}

uint32_t profile_make_steps(struct profile_sight *at, struct profile_step *room)
{
    const struct sight *sight = &at->sight;
    uint32_t count = add_edge(room, 0, 0);
    struct rect rect;
    struct reach reach;

    for (uint32_t i = 0; i < sight->rectangle_count; i++) {
        (void)geometry_rectangle(sight, i, 0, sight->tokens, &rect, &reach); /* none is empty */
        const int64_t edges[] = {rect.q_first, low_bend(&rect, &reach), high_bend(&rect, &reach),
                                 rect.q_end};
        for (int e = 0; e < 4; e++) {
            if (edges[e] >= rect.q_first && edges[e] <= rect.q_end && edges[e] < sight->tokens) {
                count = add_edge(room, count, edges[e]);
            }
        }
    }
    at->steps = room;
    at->step_count = count;
    for (uint32_t i = 0; i < sight->rectangle_count; i++) {
        (void)geometry_rectangle(sight, i, 0, sight->tokens, &rect, &reach);
        for (uint32_t s = find_step(at, rect.q_first); s < count && room[s].first < rect.q_end;
             s++) {
            step_add(&room[s], &rect, &reach);
        }
    }
    for (uint32_t s = 1; s < count; s++) {
        room[s].pairs = step_pairs(&room[s - 1], room[s].first);
    }
    return count;
}

/* Pairs of all queries before @q. */
static int64_t pairs_before(const struct profile_sight *at, int64_t q)
{
    return step_pairs(&at->steps[find_step(at, q)], q);
}

/* The most frequent masks, which are asked for most of the time, are but a product. */
static int64_t pairs_of(const struct sight *sight, int64_t first, int64_t end)
{
    const int64_t count = end - first;

    return sight->shape.mask == SEQSYNC_MASK_CAUSAL ? count * (first + end + 1) / 2
           : sight->shape.mask == SEQSYNC_MASK_FULL ? count * sight->keys
                                                    : geometry_pairs(sight, first, end);
}

int64_t profile_cost(const struct profile *profile, int64_t first, int64_t end)
{
    if (first >= end) {
        return 0;
    }
    int64_t cost = (end - first) * profile->token_cost;
    for (uint32_t i = 0; i < profile->sight_count; i++) {
        const struct profile_sight *at = &profile->sights[i];
        cost += at->weight * (at->steps ? pairs_before(at, end) - pairs_before(at, first)
                                        : pairs_of(&at->sight, first, end));
    }
    return cost;
}

struct span profile_keys(const struct profile_sight *at, int64_t first, int64_t end)
{
    if (!at->steps) {
        return geometry_keys(&at->sight, first, end);
    }
    struct span span = {0};
    for (uint32_t i = find_step(at, first); i < at->step_count && at->steps[i].first < end; i++) {
        const struct profile_step *step = &at->steps[i];
        if (step->width == 0) {
            continue;
        }
        const int64_t q_end = i + 1 < at->step_count ? min_i64(end, step[1].first) : end;
        const struct span keys = {
            .first = min_i64(step->keys.first, max_i64(first, step->first) + step->low),
            .end = max_i64(step->keys.end, q_end + step->high)};
        span.first = span.end == 0 || keys.first < span.first ? keys.first : span.first;
        span.end = keys.end > span.end ? keys.end : span.end;
    }
    return span;
}

/* Of the first, or the last, @count queries of [first, end). */
static int64_t end_cost(const struct profile *profile, int64_t first, int64_t end, int64_t count,
                        bool is_high)
{
    return is_high ? profile_cost(profile, end - count, end)
                   : profile_cost(profile, first, first + count);
}

/* Where a line would have it, again and again: costs grow about evenly with the count. An end that
 * stays counts half as much each time, lest it stay for ever. Without room a line says nothing:
 * there may be many that cost nothing. */
static int64_t fit(const struct profile *profile, int64_t first, int64_t end, int64_t budget,
                   bool is_high)
{
    int64_t low = 0, high = end - first; /* the first fits, the second does not */
    double room = (double)budget;
    double over = (double)(end_cost(profile, first, end, high, is_high) - budget);

    if (over <= 0) {
        return high;
    }
    while (low + 1 < high) {
        const double part = room > 0 ? room / (room + over) : 0.5;
        int64_t at = low + (int64_t)(part * (double)(high - low));
        at = at <= low ? low + 1 : at >= high ? high - 1 : at;
        const int64_t left = budget - end_cost(profile, first, end, at, is_high);
        if (left >= 0) {
            low = at;
            room = (double)left;
            over /= 2;
        } else {
            high = at;
            over = (double)-left;
            room /= 2;
        }
    }
    return low;
}

int64_t profile_fit_low(const struct profile *profile, int64_t first, int64_t end, int64_t budget)
{
    return fit(profile, first, end, budget, /* is_high= */ false);
}

int64_t profile_fit_high(const struct profile *profile, int64_t first, int64_t end, int64_t budget)
{
    return fit(profile, first, end, budget, /* is_high= */ true);
}
