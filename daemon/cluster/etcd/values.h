/* The member list and job records as text in etcd. */
#ifndef SEQSYNC_CLUSTER_ETCD_VALUES_H
#define SEQSYNC_CLUSTER_ETCD_VALUES_H

#include "daemon/core/types/engine.h"
#include "daemon/host/config.h"

#define MEMBERS_NONE UINT32_MAX
#define MEMBERS_FORCE "# force\n" /* first line of a list that may end jobs */

/* The index of member @name, or MEMBERS_NONE. @name may be NULL. */
uint32_t members_find(const struct config *config, const char *name);

bool members_equal(const struct config_member *a, const struct config_member *b);

/* The [peers] section of @config. The caller frees it; NULL without memory. */
char *members_format(const struct config *config, bool force);

/*
 * Replaces the members of @config by those in @text, and checks them as config_load() does. If this
 * node is not among them, config->node is MEMBERS_NONE. False with the first problem in @ret_why.
 */
bool members_parse(struct config *config, const char *text, char *ret_why, size_t size);

/* {"generation": N, "nodes": [NAME or null, by seat]}. The caller frees it; NULL without memory. */
char *record_format(const struct config *config, const struct job_record *record);

/* Fills in generation and seats. If @text is malformed: false, and a generation without seats,
 * which no worker can continue and `seqctl cancel` deletes. */
bool record_parse(const struct config *config, const char *text, struct job_record *record);

#endif
