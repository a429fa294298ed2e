/*
 * The commands of seqsyncd that create, install and check a configuration. Each prints its own
 * messages and returns an exit status.
 */
#ifndef SEQSYNC_DAEMON_SETUP_H
#define SEQSYNC_DAEMON_SETUP_H

#include "daemon/host/config.h"

struct setup_options {
    const char *config; /* --config, or NULL */
    const char *flags[CONFIG_KEYS_MAX];
    uint32_t flag_count;
    const char *user; /* --user, or NULL for the unit's user */
    bool force;
};

/* Prints one line with control characters escaped. */
void setup_print(FILE *out, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Prints @problems to stderr and returns EX_CONFIG. */
int setup_print_problems(const struct config_problems *problems);

/* Looks up the user that the daemon runs as. False if there is none. */
bool setup_find_user(const struct setup_options *options, uid_t *ret_uid, gid_t *ret_gid);

/* Loads the configuration to run the daemon with. */
int setup_load_config(const struct setup_options *options, struct config *config);

/* Loads as much of the service's configuration as is valid, without --set. */
void setup_load_quietly(const struct setup_options *options, struct config *config);

/* These four use @config as working memory. */
int setup_dump_config(const struct setup_options *options, struct config *config,
                      void (*dump)(const struct config *, FILE *));
int setup_check_config(const struct setup_options *options, struct config *config);

/* Writes DIRECTORY/NAME.node for each NAME[=HOST[:PORT]] of the NULL-terminated @nodes. */
int setup_init_cluster(const struct setup_options *options, const char *directory,
                       char *const *nodes, struct config *config);

/* Installs the node file at @path, or on standard input for "-", and checks the result. */
int setup_install_node(const struct setup_options *options, const char *path,
                       struct config *config);

#endif
