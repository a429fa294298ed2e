/* Reads a unit's EnvironmentFile by the rules of systemd.exec(5), which are not a shell's. */
#include "daemon/host/config_key.h"
#include "daemon/host/config_parse.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#define LINE_END "\r\n"

/* Copies the quoted text at @at to *out. Returns the position after the closing quote. */
static char *copy_quoted(char *at, char **out)
{
    const char quote = *at++;

    for (; *at != '\0' && *at != quote; at++) {
        if (quote == '"' && at[0] == '\\' && at[1] != '\0' && strchr("\"\\`$\n", at[1]) != NULL &&
            *++at == '\n') {
            continue;
        }
        *(*out)++ = *at;
    }
    return at + (*at != '\0');
}

/* Unquotes the value at @value in place. Returns the start of the next line. */
static char *read_value(char *value)
{
    char *out = value;
    char *at = value + strspn(value, " \t");

    while (*at == '"' || *at == '\'') {
        at = copy_quoted(at, &out);
        at += strspn(at, " \t");
    }
    char *end = out; /* excludes trailing blanks */
    for (; *at != '\0' && strchr(LINE_END, *at) == NULL; at++) {
        const bool escaped = at[0] == '\\' && at[1] != '\0';
        if (escaped && strchr(LINE_END, *++at) != NULL) {
            continue;
        }
        *out++ = *at;
        end = escaped || (*at != ' ' && *at != '\t') ? out : end;
    }
    at += *at != '\0';
    *end = '\0';
    return at;
}

static void read_variables(struct config *config, const char *path, char *at,
                           struct config_problems *problems)
{
    for (at += strspn(at, " \t" LINE_END); *at != '\0'; at += strspn(at, " \t" LINE_END)) {
        char *name = at;
        size_t length = strcspn(name, "=" LINE_END);

        if (*name == '#' || *name == ';' || name[length] != '=') {
            at += strcspn(at, LINE_END);
            continue;
        }
        char *value = name + length + 1;
        at = read_value(value);
        while (length > 0 && (name[length - 1] == ' ' || name[length - 1] == '\t')) {
            length--;
        }
        name[length] = '\0';

        const char *ours = strstr(name, "SEQSYNC_");
        const int key = ours != NULL ? config_key_of_variable(ours, strlen(ours)) : -1;
        if (key >= 0 && ours == name) {
            struct config_origin origin = {.source = CONFIG_ENVIRONMENT};
            (void)snprintf(origin.file, sizeof(origin.file), "%s in %s", name, path);
            config->origins[key].source = CONFIG_BUILT_IN; /* a repeated list starts again */
            config_set_entries(config, key, value, &origin, problems);
        } else if (key >= 0 && ours[-1] != '_') {
            config_complain(problems,
                            "%s: systemd ignores the line that sets %s; remove what precedes the "
                            "name, such as \"export\" or a byte-order mark",
                            path, ours);
        } else if (ours != NULL && (ours == name || ours[-1] != '_')) {
            config_check_variable(ours, strlen(ours), path, problems);
        }
    }
}

void config_load_environment_file(struct config *config, const char *path,
                                  const struct text_file *file, struct config_problems *problems)
{
    char *text = strdup(file->bytes);

    if (text == NULL) {
        config_complain(problems, "%s: cannot be read: %s", path, strerror(ENOMEM));
    } else if (strlen(text) < file->size) {
        config_complain(problems, "%s: systemd cannot read NUL bytes or UTF-16; save it as UTF-8",
                        path);
    } else {
        read_variables(config, path, text, problems);
    }
    free(text);
}
