/*
 * The command table: one place says which verbs and options there are, what they take and what they
 * are for. Parsing, help and shell completion all follow from it.
 */
#ifndef SEQSYNC_CTL_COMMAND_H
#define SEQSYNC_CTL_COMMAND_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"
#include "client/ctl/common/option.h"

struct command_entry {
    const char *name;
    const char *arguments; /* for help */
    const char *summary;
    const char *detail;                 /* paragraphs for help, or NULL */
    const struct option_entry *options; /* its own, ended by name NULL; or NULL */
    int words_min;
    int words_max; /* -1 = any number, and no option is looked for behind the first */
    enum complete_kind complete;
    const char *words;
    bool finds_daemon; /* without the service or --admin, it asks a private daemon */
    bool asks_all;     /* without --admin, it asks the service and all private daemons */
    /* Returns an exit status; on an error fills @error. */
    int (*run)(struct ctl *ctl, struct error *error);
};

/* Ended by name NULL. */
extern const struct command_entry command_table[];
extern const struct option_entry command_global_options[];

/* NULL if there is none of that name. */
const struct command_entry *command_find(const char *name);

/* Of the whole, or of one command. */
void command_help(FILE *out, const struct command_entry *command);

/*
 * Parses the whole command line. *ret_command is NULL if help of the whole is wanted. On failure
 * fills @error (EX_USAGE). @ctl has its defaults and is changed as the options say.
 */
int command_parse(struct ctl *ctl, int argc, char **argv, const struct command_entry **ret_command,
                  struct error *error);

/* The verb `completion`: prints a script for bash, zsh or fish. */
int completion_run(struct ctl *ctl, struct error *error);

#endif
