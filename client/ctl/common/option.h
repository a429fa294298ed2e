/* One option of a command, for parsing, help and shell completion. */
#ifndef SEQSYNC_CTL_OPTION_H
#define SEQSYNC_CTL_OPTION_H

#include <stddef.h>
#include <stdint.h>

enum option_kind {
    OPTION_FLAG,     /* bool */
    OPTION_TEXT,     /* const char * */
    OPTION_DURATION, /* uint64_t, ns */
    OPTION_COUNT,    /* uint32_t, within least .. most */
    OPTION_BYTES,    /* uint32_t, within least .. most */
    OPTION_SETTING,  /* appended to ctl->run.settings */
};

/* What completes an argument. */
enum complete_kind {
    COMPLETE_NOTHING,
    COMPLETE_FILE,
    COMPLETE_DIRECTORY,
    COMPLETE_WORDS,   /* those of option.words */
    COMPLETE_JOB,     /* a job that the daemon knows */
    COMPLETE_COMMAND, /* any program */
};

struct option_entry {
    const char *name; /* without "--" */
    char letter;      /* 0 = none */
    enum option_kind kind;
    const char *argument; /* for help; NULL for flags */
    const char *help;
    size_t offset; /* of the value in struct ctl */
    uint32_t least;
    uint32_t most;
    enum complete_kind complete;
    const char *words; /* space-separated */
};

#endif
