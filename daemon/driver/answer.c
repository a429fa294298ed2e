#include "daemon/driver/answer.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>

/* Memory of one answer: a list of blocks, freed when the next question comes. */
struct driver_answer {
    struct driver_answer *next;
    uint64_t data[];
};

void *answer_take(struct driver *driver, size_t bytes)
{
    struct driver_answer *block = calloc(1, sizeof(*block) + bytes + 8);

    if (block == NULL) {
        return NULL;
    }
    block->next = driver->answer;
    driver->answer = block;
    return block->data;
}

void driver_admin_close(struct driver *driver)
{
    while (driver->answer != NULL) {
        struct driver_answer *block = driver->answer;
        driver->answer = block->next;
        free(block);
    }
}

char *answer_text(struct driver *driver, const char *format, ...)
{
    char *text = answer_take(driver, MESSAGE_TEXT_MAX);
    va_list args;

    if (text == NULL) {
        return (char *)(uintptr_t)protobuf_c_empty_string;
    }
    va_start(args, format);
    (void)vsnprintf(text, MESSAGE_TEXT_MAX, format, args);
    va_end(args);
    return text;
}

void answer_error(struct driver *driver, Seqsync__Admin__Answer *answer, int32_t code,
                  const char *text, const char *hint)
{
    Seqsync__Admin__Error *error = answer_take(driver, sizeof(*error));

    if (error == NULL) {
        return;
    }
    seqsync__admin__error__init(error);
    error->code = code;
    error->text = answer_text(driver, "%s", text);
    error->hint = answer_text(driver, "%s", hint);
    answer->error = error;
}
