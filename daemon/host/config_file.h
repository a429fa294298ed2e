/* Reads the daemon's configuration and key files, and explains why one cannot be read. */
#ifndef SEQSYNC_HOST_CONFIG_FILE_H
#define SEQSYNC_HOST_CONFIG_FILE_H

#include "proto/text_file.h"

#include <stdbool.h>
#include <sys/types.h>

#define CONFIG_FILE_WHY_MAX 768

struct config_file {
    struct text_file text; /* the bytes as stored; the caller frees text.bytes */
    mode_t mode;
    char why[CONFIG_FILE_WHY_MAX]; /* after a failure */
};

/*
 * Reads a regular file of at most CONFIG_FILE_BYTES_MAX bytes. Never waits for a pipe or a device.
 * Returns 0 or a negative errno value. @secret selects the remedy for a denied read.
 */
int config_file_read(struct config_file *file, const char *path, bool secret);

/* Applies text_file_normalize(). Returns 0 or a negative errno value. */
int config_file_normalize(struct config_file *file);

/*
 * Describes errno value @code for @path. For EACCES, names the effective user, the file or
 * directory that denies access, and a command that fixes it.
 */
void config_file_explain(const char *path, int code, bool secret, char ret[CONFIG_FILE_WHY_MAX]);

#endif
