/* The state that the workers of an elastic job copy from each other. */
#include <string.h>

#include <seqsync/collective.h>
#include <seqsync/replica.h>

#include "client/trainer/trainer.h"

#define FIELD(field) ((struct seqsync_region){&(field), sizeof(field)})
#define COUNT(array) ((uint32_t)(sizeof(array) / sizeof(*(array))))

static int regions_sync(struct trainer *trainer, const struct seqsync_region *regions,
                        uint32_t count, int64_t *ret_version)
{
    /* The first evaluation adds to the state, as a step does. */
    *ret_version =
        trainer->has_state ? (int64_t)trainer->losses.count + trainer->first_evaluations : -1;
    const int r = seqsync_replica_sync(trainer->session, ret_version, regions, count);

    /* An earlier transfer or resume may have stopped midway. */
    for (uint32_t i = 0; *ret_version < 0 && i < count; i++) {
        memset(regions[i].data, 0, regions[i].bytes);
    }
    return r;
}

int trainer_synchronize(struct trainer *trainer)
{
    struct summary *summary = &trainer->summary;
    int64_t steps = trainer->has_state ? (int64_t)trainer->losses.count : 0;
    int64_t version = -1;
    int r = seqsync_all_reduce(trainer->session, &steps, 1, SEQSYNC_I64, SEQSYNC_MAX);

    steps = steps < trainer->progress.steps ? steps : trainer->progress.steps;
    const size_t history_bytes = (size_t)steps * sizeof(double);
    const size_t model_bytes = trainer->model->elements_total * sizeof(float);
    /* Timings differ on every rank. As part of the state they would have it copied to all. */
    const struct seqsync_region timings[] = {
        {trainer->step_seconds, history_bytes},
        FIELD(trainer->forecasts),
        FIELD(trainer->schedule_ns),
    };
    const struct seqsync_region state[] = {
        {trainer->model->values[0], model_bytes},
        {trainer->optimizer.m[0], model_bytes},
        {trainer->optimizer.v[0], model_bytes},
        {trainer->losses.values, history_bytes},
        FIELD(trainer->losses.count),
        FIELD(trainer->losses_resumed),
        FIELD(trainer->optimizer.steps_done),
        FIELD(trainer->first_evaluations),
        FIELD(summary->sequences),
        FIELD(summary->skipped_steps),
        FIELD(summary->samples),
        FIELD(summary->evaluation_loss_first),
        FIELD(summary->evaluation_velocity_first),
        FIELD(summary->bits_per_character_first),
    };

    r = r < 0 ? r : regions_sync(trainer, timings, COUNT(timings), &version);
    r = r < 0 ? r : regions_sync(trainer, state, COUNT(state), &version);
    if (r < 0) {
        return trainer_fail_status(trainer, r, "synchronize the state");
    }
    trainer->has_state = version >= 0;
    return 0;
}
