#include "client/ctl/common/show.h"

#include "client/ctl/common/text.h"

#include <stdlib.h>

int show_check_format(const struct ctl *ctl, const char *verb, struct error *error)
{
    if (ctl->format != CTL_CSV && ctl->format != CTL_NAME) {
        return EX_OK;
    }
    error_set(error, EX_USAGE, "USAGE", "seqctl %s has no format %s", verb,
              ctl->format == CTL_CSV ? "csv" : "name");
    return error_cause(error, "expected table, wide or json");
}

int show_json(const struct ctl *ctl, json_t *root, struct error *error)
{
    char *text = root ? text_json_dump(root, ctl->watch) : NULL;
    json_decref(root);
    if (!text) {
        return error_set(error, EX_OSERR, "NO_MEMORY", "not enough memory for the answer");
    }
    if (!ctl->quiet) {
        fprintf(ctl->out, "%s\n", text);
    }
    free(text);
    return EX_OK;
}
