#include "daemon/plan/model/plan.h"

struct seqsync_batch plan_batch(const struct plan *plan)
{
    struct seqsync_batch batch = {.size = sizeof(batch),
                                  .sequences = plan->sequences,
                                  .sequence_count = plan->sequence_count,
                                  .placement = plan->placement,
                                  .context_role = plan->context_role,
                                  .rectangle_count = plan->rectangle_count,
                                  .seed = plan->seed,
                                  .rectangles = plan->rectangles,
                                  .bands = plan->bands};

    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        batch.masks[space] = plan->masks[space];
    }
    return batch;
}
