/*
 * Whether a rank takes longer or shorter than what is adopted of it, or only seems to: speeds.c's
 * judgement, by the ratios of the last steps.
 */
#ifndef SEQSYNC_PLAN_SPEEDS_CHANGE_H
#define SEQSYNC_PLAN_SPEEDS_CHANGE_H

#include "daemon/plan/measure/speeds.h"

/* Median of a rank's last @count ratios; 1 if @count is 0. */
double speeds_ratio(const struct speeds *speeds, uint32_t rank, uint32_t count);

/* After a step's ratios were added: how much they vary. */
void speeds_follow_noise(struct speeds *speeds);

/* As speeds.changed, for some steps after that was adopted: then smaller changes are believed. */
int speeds_settling(const struct speeds *speeds, uint32_t rank);

/* How many times as long as adopted a rank takes; 0 if it is not certain that it has changed. */
double speeds_deviation(const struct speeds *speeds, uint32_t rank);

#endif
