/*
 * What the workers of `seqctl bench` found: rows {name, value, unit, least, most, samples}, facts
 * and notes, as their lines of JSON are read, and as the answer is shown.
 */
#ifndef SEQSYNC_CTL_BENCH_ANSWER_H
#define SEQSYNC_CTL_BENCH_ANSWER_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"

#include <jansson.h>

struct bench_answer {
    json_t *rows;
    json_t *facts;
    json_t *notes;
    bool degraded;
    bool failed;        /* a worker, or the guard, told an error */
    struct error error; /* the one that is most likely the cause */
};

/* Cannot fail: what there is no memory for is missed when the answer is shown. */
void bench_answer_init(struct bench_answer *answer);
void bench_answer_deinit(struct bench_answer *answer);

/* Reads @length bytes of JSON objects; what is none is written to @stray. */
void bench_answer_read(struct bench_answer *answer, const char *bytes, size_t length, FILE *stray);

/* As table or JSON. @where: what it was measured on, e.g. "private daemons". Returns EX_OK,
 * CTL_EXIT_WARN if it is degraded, or fills @error. */
int bench_answer_show(const struct bench_answer *answer, const struct ctl *ctl, const char *kind,
                      const char *where, struct error *error);

#endif
