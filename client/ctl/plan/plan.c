#include "client/ctl/plan/plan.h"

#include "client/ctl/common/text.h"
#include "client/ctl/plan/plan_image.h"
#include "client/ctl/plan/plan_work.h"
#include "daemon/plan/cost/temporal.h"
#include "daemon/plan/planner.h"
#include "proto/batch.h"

#include <seqsync/exchange.h>
#include <stdlib.h>
#include <string.h>

#define REFINED_MOVES 400000
#define STEP_TIMEOUT_SECONDS 300 /* the default of [timeouts] step */

/* Puts the place of @text in @names, which has gaps, into @ret; of no text, the first. */
static int parse_word(const char *option, const char *text, const char *const *names,
                      uint32_t count, uint32_t *ret, struct error *error)
{
    char known[128];
    size_t used = 0;

    for (uint32_t i = 0; i < count; i++) {
        if (names[i] && (!text || strcmp(text, names[i]) == 0)) {
            *ret = i;
            return EX_OK;
        }
        if (names[i]) {
            used += (size_t)snprintf(known + used, sizeof(known) - used, "%s%s",
                                     used > 0 ? ", " : "", names[i]);
        }
    }
    error_set(error, EX_USAGE, "USAGE", "--%s cannot be \"%s\"", option, text);
    return error_cause(error, "expected one of %s", known);
}

/* In the layers that read keys of others and see sequences as the batch says. */
static void allow_loans(struct plan_work *work)
{
    const struct plan_model *model = &work->known.model;
    const uint32_t layers =
        work->known.has_model ? work->known.layers[SEQSYNC_SPACE_TOKENS] : model->layers;

    plan_allow_loans(&work->input,
                     &(struct plan_layers){.count = temporal_others(&work->input, layers),
                                           .heads = model->heads,
                                           .heads_kv = model->heads_kv,
                                           .head_dim = model->head_dim,
                                           .element_bytes = model->element_bytes});
}

static int describe(struct plan_work *work, const struct ctl *ctl, struct error *error)
{
    static const char *const splits[] = {[SEQSYNC_SPLIT_AUTO] = "auto",
                                         [SEQSYNC_SPLIT_KEYS] = "keys",
                                         [SEQSYNC_SPLIT_HEADS] = "heads",
                                         [SEQSYNC_SPLIT_QUERIES] = "queries"};
    const uint32_t ranks = ctl->plan.ranks;
    const uint32_t nodes = plan_node_count(ctl);

    for (uint32_t r = 0; r < ranks; r++) {
        work->rank_nodes[r] = (uint32_t)((uint64_t)r * nodes / ranks);
    }
    work->described = (struct seqsync_batch){
        .size = sizeof(work->described),
        .sequences = work->batch.sequences,
        .sequence_count = work->batch.count,
        .context_role = ctl->plan.replicated ? SEQSYNC_REPLICATED : SEQSYNC_SHARDED,
        .rectangle_count = work->batch.rectangle_count,
        .rectangles = work->batch.rectangles,
        .bands = work->batch.has_bands ? work->batch.bands : NULL};
    for (uint32_t s = SEQSYNC_SPACE_TOKENS_2; s < SEQSYNC_SPACES_N; s++) {
        work->described.masks[s] = work->known.layers[s] > 0 ? work->batch.masks[s] : NULL;
    }
    work->input =
        (struct plan_input){.batch = &work->described,
                            .rank_nodes = work->rank_nodes,
                            .rank_count = ranks,
                            .node_count = nodes,
                            .rank_speeds = work->known.has_speeds ? work->known.speeds : NULL,
                            .token_work = work->known.token_work,
                            .model = &work->known.model,
                            .moves = ctl->plan.refine ? REFINED_MOVES : 0};
    memcpy(work->input.layers, work->known.layers, sizeof(work->input.layers));
    if (parse_word("place", ctl->plan.place, strategy_places, SEQSYNC_PLACE_LAST + 1,
                   &work->described.placement, error) != EX_OK ||
        parse_word("split", ctl->plan.split, splits, SEQSYNC_SPLIT_QUERIES + 1, &work->split,
                   error) != EX_OK) {
        return error->exit_status;
    }
    struct batch_why text;
    const char *why = batch_check(&work->described, &text);
    why = why ? why : plan_input_explain(&work->input, text.text, sizeof(text.text));
    if (why) {
        return error_set(error, EX_DATAERR, "BATCH", "%s", why);
    }
    allow_loans(work);
    return EX_OK;
}

static int check_nodes(const struct ctl *ctl, struct error *error)
{
    const uint32_t ranks = ctl->plan.ranks, nodes = plan_node_count(ctl);

    if (nodes <= ranks && ranks <= nodes * SEQSYNC_LOCAL_RANKS_MAX) {
        return EX_OK;
    }
    error_set(error, EX_USAGE, "USAGE", "--nodes cannot be %u", nodes);
    return nodes > ranks
               ? error_cause(error, "there are %u ranks, and each node has at least one", ranks)
               : error_cause(error, "there are %u ranks, and a node has at most %d", ranks,
                             SEQSYNC_LOCAL_RANKS_MAX);
}

static void warn_of_timeout(const struct plan_work *work, const struct ctl *ctl)
{
    char step[32];

    if (work->made.cost.step_seconds > STEP_TIMEOUT_SECONDS) {
        error_note(ctl, "warning",
                   "the predicted step of %s exceeds the daemon's default step timeout of %d min; "
                   "%sraise SEQSYNC_STEP_TIMEOUT for such a job",
                   text_seconds(step, sizeof(step), work->made.cost.step_seconds),
                   STEP_TIMEOUT_SECONDS / 60,
                   ctl->plan.model ? "" : "describe your hardware with --model, or ");
    }
}

int plan_run(struct ctl *ctl, struct error *error)
{
    if (!ctl->plan.batch || ctl->plan.ranks == 0) {
        error_set(error, EX_USAGE, "USAGE", "plan needs --batch FILE and --ranks P");
        return error_hint(error, "see seqctl plan --help");
    }
    if (check_nodes(ctl, error) != EX_OK) {
        return error->exit_status;
    }
    struct plan_work *work = calloc(1, sizeof(*work));
    if (!work) {
        return error_set(error, EX_OSERR, "NO_MEMORY", "out of memory");
    }
    int status = plan_batch_read(&work->batch, ctl, error);
    if (status == EX_OK) {
        status = plan_known_read(&work->known, ctl, &work->batch, error);
    }
    if (status == EX_OK) {
        status = describe(work, ctl, error);
    }
    if (status == EX_OK) {
        status = plan_make(work, error);
    }
    if (status != EX_OK && strcmp(error->code, "MEMORY") == 0) {
        status = plan_known_doubt(ctl, error);
    }
    if (status == EX_OK) {
        warn_of_timeout(work, ctl);
    }
    if (status == EX_OK && ctl->plan.image) {
        status = plan_image_write(work->made.plan, ctl->plan.image, error);
    }
    if (status == EX_OK && !ctl->quiet) {
        status = plan_answer(work, ctl, error);
    }
    plan_free(work->made.plan);
    plan_known_deinit(&work->known);
    free(work);
    return status;
}
