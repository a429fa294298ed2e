/* The verb `version`: it answers also when no daemon does. */
#include "client/ctl/common/ask.h"
#include "client/ctl/common/show.h"
#include "client/ctl/common/text.h"
#include "client/ctl/query/query.h"

#include <seqsync/version.h>

/* Why there is no version of the daemon. One that speaks another protocol did answer. */
static void version_reason(char *out, size_t size, const struct error *error)
{
    if (error->exit_status == EX_UNAVAILABLE) {
        snprintf(out, size, "does not answer");
    } else {
        snprintf(out, size, "%s%s%s", error->message, error->cause[0] ? ": " : "", error->cause);
    }
}

int version_run(struct ctl *ctl, struct error *error)
{
    struct ask ask = ASK_NULL;
    struct error unreachable = {0};
    int status = show_check_format(ctl, "version", error);
    if (status) {
        return status;
    }
    status = ask_daemon(&ask, ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_VERSION, NULL, &unreachable);
    const char *daemon = status == EX_OK ? ask.answer->version : NULL;
    if (status == EX_USAGE) {
        *error = unreachable;
        return status;
    }
    char reason[sizeof(unreachable.message) + sizeof(unreachable.cause) + 2] = "";
    if (status) {
        version_reason(reason, sizeof(reason), &unreachable);
    }
    status = EX_OK;
    if (ctl->json) {
        json_t *root =
            json_pack("{s:s, s:s, s:i, s:i, s:o, s:o}", "schema", "seqctl.version/1", "seqctl",
                      SEQSYNC_VERSION_STRING, "protocol", WIRE_PROTOCOL, "worker_protocol",
                      WIRE_WORKER_PROTOCOL, "daemon", daemon ? text_json(daemon) : json_null(),
                      "reason", daemon ? json_null() : text_json(reason));
        status = show_json(ctl, root, error);
    } else if (!ctl->quiet) {
        char text[sizeof(reason)];
        fprintf(ctl->out, "seqctl   %s (protocol %d, worker protocol %d)\n", SEQSYNC_VERSION_STRING,
                WIRE_PROTOCOL, WIRE_WORKER_PROTOCOL);
        fprintf(ctl->out, "seqsyncd %s\n",
                text_clean(text, sizeof(text), daemon ? daemon : reason));
    }
    ask_deinit(&ask);
    return status;
}
