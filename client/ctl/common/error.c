#include "client/ctl/common/error.h"

#include "client/ctl/common/text.h"

#include <errno.h>
#include <jansson.h>
#include <seqsync/status.h>
#include <signal.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

int error_set(struct error *error, int exit_status, const char *code, const char *format, ...)
{
    va_list list;
    *error = (struct error){.exit_status = exit_status, .rank = -1};
    snprintf(error->code, sizeof(error->code), "%s", code);
    va_start(list, format);
    vsnprintf(error->message, sizeof(error->message), format, list);
    va_end(list);
    return exit_status;
}

int error_cause(struct error *error, const char *format, ...)
{
    va_list list;
    va_start(list, format);
    vsnprintf(error->cause, sizeof(error->cause), format, list);
    va_end(list);
    return error->exit_status;
}

int error_hint(struct error *error, const char *format, ...)
{
    va_list list;
    va_start(list, format);
    vsnprintf(error->hint, sizeof(error->hint), format, list);
    va_end(list);
    return error->exit_status;
}

int error_set_output(struct error *error, const char *name, int number)
{
    error_set(error, number == EPIPE ? 128 + SIGPIPE : EX_IOERR, "NO_OUTPUT", "cannot write %s",
              name);
    return error_cause(error, "%s", strerror(number));
}

static char *error_dump(const struct error *error, bool one_line)
{
    json_t *cause = json_array();
    if (error->cause[0]) {
        json_array_append_new(cause, text_json(error->cause));
    }
    json_t *root =
        json_pack("{s:s, s:{s:o, s:o, s:o, s:o, s:o, s:o}}", "schema", "seqctl.error/1", "error",
                  "code", text_json(error->code), "message", text_json(error->message), "node",
                  error->node[0] ? text_json(error->node) : json_null(), "rank",
                  error->rank >= 0 ? json_integer(error->rank) : json_null(), "cause", cause,
                  "hint", error->hint[0] ? text_json(error->hint) : json_null());
    char *text = text_json_dump(root, one_line);
    json_decref(root);
    return text;
}

char *error_json(const struct error *error)
{
    return error_dump(error, false);
}

static void error_print_text(const struct ctl *ctl, const struct error *error)
{
    char text[4 * sizeof(error->message)];
    const char *red = ctl->colour ? "\033[31m" : "";
    const char *plain = ctl->colour ? "\033[0m" : "";
    fprintf(ctl->err, "%serror:%s %s (%s)\n", red, plain,
            text_clean(text, sizeof(text), error->message), error->code);
    if (error->cause[0]) {
        fprintf(ctl->err, "  %s\n", text_clean(text, sizeof(text), error->cause));
    }
    if (error->hint[0]) {
        fprintf(ctl->err, "  try: %s\n", text_clean(text, sizeof(text), error->hint));
    }
}

void error_print(const struct ctl *ctl, const struct error *error)
{
    char *text = ctl->json ? error_dump(error, ctl->watch) : NULL;
    if (text) {
        fprintf(ctl->out, "%s\n", text);
        free(text);
    } else {
        error_print_text(ctl, error);
    }
}

void error_note(const struct ctl *ctl, const char *label, const char *format, ...)
{
    char text[1024];
    char shown[4 * sizeof(text)];
    va_list list;
    va_start(list, format);
    vsnprintf(text, sizeof(text), format, list);
    va_end(list);
    if (!ctl->quiet) {
        fprintf(ctl->err, "%s: %s\n", label, text_clean(shown, sizeof(shown), text));
    }
}

void error_print_output(const struct ctl *ctl, const struct error *error)
{
    if (error->exit_status == EX_IOERR) {
        error_print_text(ctl, error);
    }
}
