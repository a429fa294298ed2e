/* What a training came to, as summary.json; and the losses of an earlier one to compare with. */
#ifndef SEQSYNC_CLIENT_TRAINER_SUMMARY_H
#define SEQSYNC_CLIENT_TRAINER_SUMMARY_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include <seqsync/plan.h>

/* Losses step by step; owned. */
struct losses {
    double *values;
    size_t count;
};

/* What was expected of the steps whose time could be, from their begin to their commit. */
struct forecasts {
    char strategy[64]; /* what the last plan did */
    double count;
    double predicted_seconds; /* in sum */
    double measured_seconds;
    double errors; /* sum of |predicted / measured - 1| */
};

/* What one rank used and did. */
struct rank_report {
    double rows;
    double private_bytes;  /* largest private resident memory seen */
    double shared_bytes;   /* shared memory lent to it */
    double resident_bytes; /* peak resident memory; counts what it read of others' too */
    double train_ns;
    double wait_ns;
    double cpu_ns; /* processor time of the training, all threads */
};
#define RANK_REPORT_VALUES (sizeof(struct rank_report) / sizeof(double))

struct summary {
    const char *task; /* its name, static */
    int32_t nodes;
    int32_t workers;
    int32_t sequences; /* of a batch */
    int64_t tokens;
    int64_t parameters;
    bool evaluated;
    double evaluation_loss_first;
    double evaluation_loss_last;
    double evaluation_velocity_first;
    double evaluation_velocity_last;
    double psnr_noised_db; /* of video at t = 0.5, after the training */
    double psnr_restored_db;
    double bits_per_character_first; /* of held-out text */
    double bits_per_character_last;
    struct losses single_process; /* borrowed */
    struct losses distributed;    /* borrowed */
    const double *step_seconds;   /* [distributed.count] on rank 0, borrowed; NULL = not timed, NaN
                                     = before this run */
    int64_t skipped_steps;
    struct seqsync_samples samples;    /* of all steps that were not skipped */
    const struct forecasts *forecasts; /* borrowed */
    double tokens_per_second;
    double exposed_wait_fraction;
    const struct rank_report *ranks; /* [workers], borrowed */
    const char *const *images;       /* names within the output folder, borrowed */
    size_t image_count;
};

void forecasts_add(struct forecasts *forecasts, double predicted, double measured);

/* Largest relative difference over the steps that both have; NaN if there are none. */
double losses_difference(const struct losses *a, const struct losses *b);

/*
 * Reads the losses of an earlier run: a summary (its "distributed_loss") or a plain array of
 * numbers. Negative errno; -EILSEQ if the file is no text, -EBADMSG if it is other text. Free the
 * values.
 */
int losses_read(const char *path, struct losses *ret);

/*
 * Writes @path, by a temporary file and a rename, and to standard output too if @print. Negative
 * errno.
 */
int summary_write(const struct summary *summary, const char *path, bool print);

#endif
