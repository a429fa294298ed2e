#include "daemon/plan/placement/deal.h"

#include "daemon/base/err.h"
#include "daemon/base/sort.h"
#include "daemon/base/vec.h"
#include "daemon/plan/cost/cost.h"
#include "daemon/plan/model/profile.h"

/* The sequences by falling cost. */
static void order(const struct plan_input *input, struct sort_item *items,
                  struct sort_item *scratch)
{
    const uint32_t count = input->batch->sequence_count;
    const struct weights weights = weights_of(input);

    for (uint32_t s = 0; s < count; s++) {
        const struct profile profile = profile_of(input, &weights, s);
        items[s] =
            (struct sort_item){.key = -profile_cost(&profile, 0, profile.tokens), .value = s};
    }
    sort_items(items, scratch, count);
}

int deal_whole(const struct plan_input *input, uint32_t size, uint32_t *ret_groups,
               double *ret_imbalance)
{
    const uint32_t count = input->batch->sequence_count;
    const uint32_t groups = input->rank_count / size > 0 ? input->rank_count / size : 1;
    struct sort_item *items = vec_new(count, sizeof(*items));
    struct sort_item *scratch = vec_new(count, sizeof(*scratch));
    double *busy = vec_new(groups, sizeof(*busy));
    double *slow = vec_new(groups, sizeof(*slow));
    double total = 0, longest = 0, speed = 0;
    const int r = items && scratch && busy && slow ? 0 : err_origin(-ENOMEM);

    if (r == 0) {
        order(input, items, scratch);
    }
    for (uint32_t g = 0; r == 0 && g < groups; g++) {
        slow[g] = cost_slowness(input, g * size);
        speed += 1 / slow[g];
    }
    for (uint32_t i = 0; r == 0 && i < count; i++) {
        const double cost = (double)-items[i].key;
        uint32_t best = 0;
        double best_end = 0;
        for (uint32_t g = 0; g < groups; g++) {
            const double end = busy[g] + cost * slow[g];
            if (g == 0 || end < best_end) {
                best = g;
                best_end = end;
            }
        }
        busy[best] = best_end;
        longest = best_end > longest ? best_end : longest;
        total += cost;
        if (ret_groups) {
            ret_groups[items[i].value] = best;
        }
    }
    *ret_imbalance = total > 0 ? longest * speed / total : 1;
    free(items);
    free(scratch);
    free(busy);
    free(slow);
    return r;
}

void deal_tokens(int64_t total, const double *weights, uint32_t count, int64_t *ret)
{
    double sum = 0;

    for (uint32_t i = 0; i < count; i++) {
        sum += weights[i];
    }
    for (uint32_t i = 0; i < count; i++) {
        ret[i] = 1 + (int64_t)(weights[i] / sum * (double)total);
    }
}
