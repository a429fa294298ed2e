/* Which nodes are near each other, where links differ. */
#include <string.h>

#include "daemon/plan/search/search.h"

/* How long a byte takes from one node to the other, and one back. */
static double distance_of(const struct plan_input *input, uint32_t a, uint32_t b)
{
    const double *bandwidths = input->model->bandwidths;

    return 1 / bandwidths[a * input->node_count + b] + 1 / bandwidths[b * input->node_count + a];
}

/* Puts @node where the way through the @count nodes of @order gets least longer, to the end unless
 * another place is better. */
static void insert(const struct plan_input *input, uint32_t *order, uint32_t count, uint32_t node)
{
    const bool are_alike = !input->model || !input->model->bandwidths;
    uint32_t best = count;
    double least = are_alike || count == 0 ? 0 : distance_of(input, order[count - 1], node);

    for (uint32_t at = are_alike ? 0 : count; at-- > 0;) {
        double longer = distance_of(input, node, order[at]);
        if (at > 0) {
            longer += distance_of(input, order[at - 1], node) -
                      distance_of(input, order[at - 1], order[at]);
        }
        if (longer < least) {
            best = at;
            least = longer;
        }
    }
    memmove(&order[best + 1], &order[best], (count - best) * sizeof(*order));
    order[best] = node;
}

uint32_t search_order_nodes(const struct plan_input *input, uint32_t *ret)
{
    bool has_ranks[SEQSYNC_NODES_MAX] = {false};
    uint32_t count = 0;

    for (uint32_t r = 0; r < input->rank_count; r++) {
        has_ranks[input->rank_nodes[r]] = true;
    }
    for (uint32_t node = 0; node < input->node_count; node++) {
        if (has_ranks[node]) {
            insert(input, ret, count++, node);
        }
    }
    return count;
}
