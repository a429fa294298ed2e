#include "proto/validate.h"

#include "proto/utf8.h"

#include <seqsync/types.h>

bool validate_text(const char *text, size_t bytes_max)
{
    size_t at = 0;

    while (text[at] != '\0') {
        uint32_t code = 0;
        const size_t length = utf8_decode(text + at, &code);
        if (length == 0 || utf8_is_control(code)) {
            return false;
        }
        at += length;
        if (at >= bytes_max) {
            return false;
        }
    }
    return true;
}

bool validate_operation(uint32_t dtype, uint32_t op)
{
    return dtype >= SEQSYNC_F32 && dtype <= SEQSYNC_I64 && op >= SEQSYNC_SUM && op <= SEQSYNC_MAX;
}
