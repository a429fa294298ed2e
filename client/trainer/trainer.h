/*
 * One rank of a training: a session, the model, and the loop over steps. All ranks run the same
 * calls in the same order; what differs between them is the part that the plan gives each.
 *
 * A failure is kept in words in the trainer, and the functions answer with the exit code that the
 * process should end with: 0, one of sysexits.h, or 128 plus a signal. One thread.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_TRAINER_H
#define SEQSYNC_CLIENT_TRAINER_TRAINER_H

#include <jansson.h>
#include <limits.h>
#include <time.h>

#include <seqsync/session.h>

#include "client/trainer/data/corpus.h"
#include "client/trainer/learn/optimizer.h"
#include "client/trainer/link_session.h"
#include "client/trainer/model/pass.h"
#include "client/trainer/options.h"
#include "client/trainer/output/gallery.h"
#include "client/trainer/output/progress.h"
#include "client/trainer/output/summary.h"
#include "client/trainer/task.h"

struct failure {
    char what[160]; /* "cannot ...", with a code in brackets where there is one */
    char why[600];
    char hint[300];
    int status; /* of libseqsync, if that failed; else 0 */
};

/* A batch, as the task describes it. */
struct sequences {
    struct seqsync_sequence *items; /* [most] */
    struct grid *grids;             /* [most] */
    double *t;                      /* [most] timesteps of video */
    uint32_t count;
    uint32_t most;
    uint64_t digest; /* of the data, 0 = not taken */
};

/* What the video task has loaded. */
struct video {
    uint64_t digest;              /* of the clip's file, 0 = not taken */
    const char **captions;        /* [sequence], borrowed from the options */
    uint8_t *pixels;              /* [rows][PATCH_VALUES] of the rows that chunks name */
    struct seqsync_chunk *chunks; /* copy: whose pixels are loaded */
    uint32_t chunk_count;
    bool loaded;
    bool warned;            /* of repeated frames */
    struct gallery gallery; /* summed over the ranks by the last evaluation; else empty */
};

struct text {
    struct corpus corpus;
    uint8_t *bytes;  /* [tokens of a batch] by global index: every rank knows the whole batch */
    int64_t *labels; /* [tokens of a batch] of the own rows: global index of the next byte, or -1 */
    int16_t *expected; /* [tokens of a batch] the same as the byte */
    size_t held_out;   /* next document to test on */
};

struct trainer {
    const struct options *options; /* borrowed */
    const struct task *task;
    struct seqsync_session *session;
    int32_t rank;
    int32_t world_size;
    struct model *model;
    struct link_session link;
    struct pass pass;
    struct optimizer optimizer;
    struct progress progress;
    struct sequences sequences; /* the batch at hand */
    struct sequences coming;    /* the batch of the next step of training; none: count is 0 */
    struct grid longest;        /* of all batches, axis by axis; the first also of all contexts */
    struct video video;
    struct text text;
    const float **means; /* [bucket] */
    struct losses losses;
    size_t losses_resumed; /* of them, those of steps before this run */
    double *step_seconds;  /* [losses.count] */
    struct forecasts forecasts;
    struct losses reference;
    struct summary summary;
    struct rank_report report;
    uint64_t schedule_ns; /* of all steps and the saves between them; recovery is not counted */
    int save_error;       /* of the last save: negative errno, or 0 */
    size_t steps_saved;   /* by the last save that succeeded, on rank 0 */
    json_t *settings;     /* trainer_settings(), on rank 0 if it saves or resumes */
    int stop;             /* the signal that this rank has agreed to stop for, or 0 */
    bool is_preempted;    /* it stops, while enough other ranks of an elastic job go on */
    bool files_are_open;  /* this worker has prepared the files of rank 0 */
    bool has_state;       /* parameters, optimizer and counters are those of a completed step */
    int64_t first_evaluations;  /* 1 after the evaluation before the training, else 0 */
    struct timespec state_time; /* CLOCK_REALTIME of the last step or synchronization */
    bool is_rejoining;          /* between two generations of an elastic job */
    bool has_stepped;           /* this process has trained a step */
    bool is_trained;            /* only the results are left to write */
    bool has_printed;           /* the summary, for --json */
    struct failure failure;
};

/* Allocates the model, reads the data and joins the job. */
int trainer_init(struct trainer *trainer, const struct options *options);

/* Accepts a trainer that trainer_init failed on. */
void trainer_deinit(struct trainer *trainer);

/* Evaluates, trains, evaluates, and writes pictures and summary. An elastic job does so over as
 * many generations as it takes. */
int trainer_run(struct trainer *trainer);

/* Elastic jobs: gives all ranks the newest state. If no rank has one, @has_state stays false. */
int trainer_synchronize(struct trainer *trainer);

/* On rank 0: prepares the output folder and reads the reference losses, unless that is done. */
int trainer_files_open(struct trainer *trainer);

/* The parts of trainer_run; each answers like it. */
int trainer_train(struct trainer *trainer);
int trainer_report(struct trainer *trainer);

/* Makes the folder that the report will go to, and sees whether it can be written. */
int trainer_out_make(struct trainer *trainer);

/* Room for batches of at most @most sequences. */
int trainer_sequences_make(struct trainer *trainer, uint32_t most);

/* Gives all ranks the values[bucket] of rank 0, bit by bit. */
int trainer_share(struct trainer *trainer, float *const *values);

/* Starts from the initial parameters that the seed gives. */
int trainer_start(struct trainer *trainer);

/* The data and options that determine the losses, as an object of strings. NULL: out of memory. */
json_t *trainer_settings(const struct trainer *trainer);

/* Warns of each setting that differs from @saved, the metadata of a checkpoint. */
void trainer_settings_compare(struct trainer *trainer, const json_t *saved);

/* Sums values[count], at most 8, over all ranks. Sets @stop if any rank has caught a signal,
 * unless an elastic job can go on without the ranks that have caught SIGTERM. */
int trainer_sum_and_agree(struct trainer *trainer, double *values, size_t count);

/* Gives all ranks the exit @code of rank 0; the others pass 0. Otherwise they would report a lost
 * worker, whose exit code asks for a retry. */
int trainer_follow(struct trainer *trainer, int code, const char *doing);

/* After a run that ended early with @code: saves it if a signal or the daemon's shutdown was the
 * cause. Returns the final exit code. */
int trainer_stop(struct trainer *trainer, int code);

/* Between steps: all ranks save, or begin from what was saved; rank 0 alone uses the file. */
int trainer_save(struct trainer *trainer);
int trainer_resume(struct trainer *trainer);

/* Whether the file can be written, on rank 0 before the training. */
int trainer_save_try(struct trainer *trainer);

/* How the last save went: a full disk or the like does not end the training, it only fails. */
int trainer_saved(struct trainer *trainer);

/* Says which batch the next step of training has, so that it is planned while the open one runs. It
 * then waits in @coming. */
int trainer_announce(struct trainer *trainer, uint64_t seed);

/*
 * Begins a step over the sequences that the task has described, has the part's inputs loaded, and
 * computes the forward pass. All random numbers follow from @seed.
 */
int trainer_step_begin(struct trainer *trainer, uint64_t seed);

/* Ends it. @loss is shown by seqctl. */
int trainer_step_commit(struct trainer *trainer, double loss, int *ret_skip);

/*
 * Ends it without a backward pass, and sums sums[count] over all ranks, of which the first is the
 * loss's sum and the second how many values that is of.
 */
int trainer_step_forgo(struct trainer *trainer, double *sums, size_t count);

/* Sums values[count] over all ranks, whatever the count. */
int trainer_sum(struct trainer *trainer, double *values, size_t count);
int trainer_sum_words(struct trainer *trainer, int64_t *words, size_t count);

/* Keep the words for a status of libseqsync, or for a negative errno about @name; return an exit
 * code. */
int trainer_fail_status(struct trainer *trainer, int status, const char *doing);
int trainer_fail_errno(struct trainer *trainer, int r, const char *doing, const char *name);

#endif
