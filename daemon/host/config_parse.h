/* What the readers of files, environment and flags share. */
#ifndef SEQSYNC_HOST_CONFIG_PARSE_H
#define SEQSYNC_HOST_CONFIG_PARSE_H

#include "daemon/host/config_key.h"

/* Adds one line to the problems, with control characters escaped. */
void config_complain(struct config_problems *problems, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* What stands before a problem: "FILE:LINE", or where else the value is from. */
void config_format_place(const struct config_origin *origin, char *ret, size_t size);

/* Complains of an unknown key, or of an unknown section if @section is NULL, and guesses what was
 * meant. */
void config_complain_unknown(struct config_problems *problems, const char *place,
                             const char *section, const char *name);

/*
 * Gives key number @key a value from @origin, which is at least as strong as the value's so far. A
 * line number makes it one of a file, where a key that is no list may stand once.
 */
void config_set(struct config *config, int key, const char *value,
                const struct config_origin *origin, struct config_problems *problems);

/* Like config_set(), but the value of a list holds all entries, separated by ";". */
void config_set_entries(struct config *config, int key, const char *value,
                        const struct config_origin *origin, struct config_problems *problems);

/* Warns if the first @length bytes of @name are SEQSYNC_SECTION_ and then no key. */
void config_check_variable(const char *name, size_t length, const char *place,
                           struct config_problems *problems);

/* Applies one "section.key=value" of --set. */
void config_load_flag(struct config *config, const char *flag, struct config_problems *problems);

/* Applies the SEQSYNC_SECTION_KEY variables of a systemd EnvironmentFile. */
void config_load_environment_file(struct config *config, const char *path,
                                  const struct text_file *file, struct config_problems *problems);

/* Writes the line "key = value", with quotes if the parser needs them. */
void config_write(const struct config_key *key, const char *value, FILE *out);

#endif
