/* The command line of seqsync-trainer. */
#ifndef SEQSYNC_CLIENT_TRAINER_OPTIONS_H
#define SEQSYNC_CLIENT_TRAINER_OPTIONS_H

#include <stdbool.h>
#include <stdint.h>

#include <seqsync/types.h>

#include "client/trainer/data/scene.h"
#include "client/trainer/learn/optimizer.h"
#include "client/trainer/model/model.h"

#define OPTIONS_REASON_BYTES 256

enum options_task {
    TASK_VIDEO = 0,
    TASK_TEXT = 1,
};

struct options {
    enum options_task task;
    const char *clip; /* file; NULL with synthetic. Strings are borrowed from argv */
    bool synthetic;
    struct scene plain; /* what --size, --frames, --start and --batch-clips say */
    struct scene scenes[SCENES_MAX];
    int32_t scene_count;
    uint32_t context_role; /* enum seqsync_role: who holds the captions */
    const char *text;      /* file */
    int32_t tokens;        /* bytes of a batch of text */
    struct model_shape shape;
    struct optimizer_options optimizer;
    int64_t stop_after; /* train only the first so many steps of the schedule */
    uint64_t seed;
    enum seqsync_mask mask;
    int64_t window_left;
    int64_t window_right;
    uint32_t placement; /* enum seqsync_placement */
    uint32_t split;     /* enum seqsync_split */
    uint32_t wire;      /* enum seqsync_wire, of gradients */
    uint32_t nonfinite; /* enum seqsync_nonfinite */
    int32_t min_ranks;  /* 0 = not elastic */
    const char *out;    /* folder */
    const char *reference_losses;
    const char *save;       /* file; NULL = nothing is saved */
    int64_t save_every;     /* steps; 0 = after the last one only */
    const char *resume;     /* file; NULL = begin anew */
    const char *checkpoint; /* file; save and resume name it too, and it need not exist */
    bool evaluation;        /* before and after; also the pictures */
    bool json;              /* the summary also to standard output */
    bool quiet;             /* no progress */
};

enum options_outcome {
    OPTIONS_RUN = 0,
    OPTIONS_HELP = 1,
    OPTIONS_VERSION = 2,
    OPTIONS_USAGE = 3, /* the reason says what is wrong */
};

/* The values of --wire and --nonfinite, by enum seqsync_wire and enum seqsync_nonfinite. */
extern const char *const options_wires[3];
extern const char *const options_policies[3];

/* Reads argv. Writes no output. */
enum options_outcome options_parse(struct options *options, int argc, char **argv,
                                   char ret_reason[OPTIONS_REASON_BYTES]);

/* The text of --help. Static. */
const char *options_help(void);

#endif
