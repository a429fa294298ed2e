/*
 * What is trained: which sequences a batch has, what goes into the model for their tokens, and how
 * well it did. Everything else, from the plan to the update, is the same for all tasks. Functions
 * that return int answer with an exit code, as those of trainer.h do.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_TASK_H
#define SEQSYNC_CLIENT_TRAINER_TASK_H

#include <stdbool.h>
#include <stdint.h>

#include "client/trainer/learn/loss.h"

struct sequences;
struct trainer;

struct task {
    const char *name;

    /* Before the job is joined: reads files, and makes the sequences' arrays, with the longest
     * grid. */
    int (*init)(struct trainer *trainer);
    void (*deinit)(struct trainer *trainer);

    /* Describes the batch of a step of training, in @ret: a pure function of the options and @seed.
     * May come as soon as the batch before is loaded. */
    void (*choose)(struct trainer *trainer, uint64_t seed, struct sequences *ret);

    /* Once the plan says which tokens are this rank's: fills the pass's inputs. */
    int (*load)(struct trainer *trainer, uint64_t seed);

    /* After the forward pass: the loss, and backward through the head. */
    struct loss (*loss_backward)(struct trainer *trainer);

    /* Steps without a backward pass, before and after the training. Fills in the summary. */
    int (*evaluate)(struct trainer *trainer, bool last);

    /* Says at the end what the last evaluation came to. NULL: it has been said. */
    void (*say)(struct trainer *trainer);
};

extern const struct task task_video;
extern const struct task task_text;

#endif
