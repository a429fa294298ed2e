/*
 * seqctl's own nouns: the options of one call, and what a verb is given and answers with.
 *
 * A verb writes its answer to ctl->out and returns the exit status. Whatever goes wrong is
 * described once, as a struct error (error.h), by whoever notices it, and printed once, by main.
 *
 * seqctl has one thread, except while daemons are asked.
 */
#ifndef SEQSYNC_CTL_H
#define SEQSYNC_CTL_H

#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <sysexits.h>

#define CTL_ADMIN_DEFAULT "ipc:///run/seqsync/admin.sock"
#define CTL_SETTINGS_MAX 32

/* Exit statuses beside those of sysexits.h. */
enum {
    CTL_EXIT_WARN = 1,     /* the answer says: degraded */
    CTL_EXIT_CRITICAL = 2, /* the answer says: not working */
};

enum ctl_format {
    CTL_TABLE = 0,
    CTL_WIDE, /* all columns */
    CTL_JSON,
    CTL_CSV,
    CTL_NAME, /* first column only, no header */
};

enum ctl_prefix {
    CTL_PREFIX_AUTO = 0, /* when there is more than one worker */
    CTL_PREFIX_ALWAYS,
    CTL_PREFIX_NEVER,
};

/* `seqctl run`. */
struct ctl_run {
    uint32_t nodes;
    uint32_t workers;
    uint32_t restarts; /* of workers and daemons, in all */
    const char *job;   /* NULL = named after the command */
    const char *keep_logs;
    const char *prefix_text;
    enum ctl_prefix prefix;
    const char *log_level;
    uint64_t join_timeout_ns; /* 0 = the daemon's default, as the next two */
    uint64_t step_timeout_ns;
    uint64_t peer_silence_ns;
    uint64_t grace_ns;                      /* from the first failure until the others are killed */
    const char *settings[CTL_SETTINGS_MAX]; /* section.key=value for every daemon */
    uint32_t setting_count;
};

/* `seqctl bench`; 0 and NULL = not said. */
struct ctl_bench {
    uint32_t nodes; /* private daemons */
    uint32_t workers;
    const char *socket; /* of the daemon that runs */
    uint32_t from_bytes;
    uint32_t to_bytes;
    uint32_t tokens;
    uint32_t rounds;
};

/* `seqctl plan`; 0 and NULL = not said. */
struct ctl_plan {
    const char *batch; /* files */
    const char *model;
    const char *image;
    const char *mask;
    const char *speeds; /* lists */
    const char *memory;
    const char *compression;
    const char *place;
    const char *split;
    uint32_t ranks;
    uint32_t nodes;
    bool refine;
    bool replicated;
};

/* The options of this call. Texts are borrowed from argv and the environment. */
struct ctl {
    FILE *out;
    FILE *err;
    const char *admin; /* endpoint */
    bool asks_all;     /* none was named, so the private daemons are asked too */
    uint64_t timeout_ns;
    const char *format_text;
    enum ctl_format format;
    bool json;
    bool no_headers;
    bool quiet;
    bool help;
    bool version; /* asked for as an option */
    bool heat;
    bool watch;
    bool force;
    bool local;
    const char *key; /* of seqctl cluster add; NULL = none */
    bool colour;
    bool ascii;
    struct ctl_run run;
    struct ctl_plan plan;
    struct ctl_bench bench;
    char *const *words; /* what follows the verb */
    int word_count;
};

#endif
