/* The jobs of a PyTorch model with cp_size: STEM.N has all ranks, and STEM.groupG.N group G. */
#ifndef SEQSYNC_CTL_GROUPS_H
#define SEQSYNC_CTL_GROUPS_H

#include "proto/admin.pb-c.h"

#include <stdbool.h>

/* The number of the group that the job @name is, or -1. */
int groups_index(const char *name);

/* Whether @job is a running or forming group of @name, which is STEM or STEM.N. */
bool groups_belongs(const Seqsync__Admin__Job *job, const char *name);

/* Moves the running or forming jobs of each model together, with its groups in ascending order. */
void groups_sort(Seqsync__Admin__Job **jobs, size_t count);

#endif
