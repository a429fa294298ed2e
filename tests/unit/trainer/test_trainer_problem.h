/*
 * A small model with random parameters and a batch for it: videos with or without context, or
 * texts.
 */
#ifndef SEQSYNC_TESTS_UNIT_TEST_TRAINER_PROBLEM_H
#define SEQSYNC_TESTS_UNIT_TEST_TRAINER_PROBLEM_H

#include <stdbool.h>
#include <stdint.h>

#include "client/trainer/model/model.h"

#define PROBLEM_SEQUENCES_MAX 4

struct problem {
    struct model *model;
    uint32_t sequences;
    struct grid grids[PROBLEM_SEQUENCES_MAX];
    int64_t contexts[PROBLEM_SEQUENCES_MAX]; /* context tokens of each */
    int64_t tokens;                          /* of all sequences */
    int64_t context_tokens;
    uint8_t *pixels;  /* [tokens][PATCH_VALUES] of video */
    uint8_t *bytes;   /* [tokens] of a text */
    uint8_t *context; /* [context_tokens] */
    double *t;        /* [sequences] of video */
    uint64_t seed;    /* of the noise */
    bool causal;      /* a token sees itself and those before it; false at first */
    bool replicated; /* every rank holds all context tokens; else they are spread; false at first */
};

#endif
