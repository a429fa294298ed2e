#include "proto/fragment.h"

#include "proto/bytes.h"
#include "proto/wire.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#define HEADER_BYTES 12
#define PAYLOAD_MAX ((size_t)WIRE_WORKER_FRAME_MAX - HEADER_BYTES)

size_t fragment_encode(const uint8_t *message, size_t length, size_t *offset, uint8_t *ret_datagram)
{
    const size_t payload = length - *offset < PAYLOAD_MAX ? length - *offset : PAYLOAD_MAX;
    uint8_t *at = ret_datagram;

    bytes_put(&at, 0, 4);
    bytes_put(&at, length, 4);
    bytes_put(&at, *offset, 4);
    memcpy(at, message + *offset, payload);
    *offset += payload;
    return HEADER_BYTES + payload;
}

int fragments_add(struct fragments *fragments, const uint8_t *datagram, size_t length)
{
    const uint8_t *at = datagram;

    if (length <= HEADER_BYTES || bytes_get(&at, 4) != 0) {
        return -EBADMSG;
    }
    const size_t total = bytes_get(&at, 4);
    const size_t offset = bytes_get(&at, 4);
    const size_t payload = length - HEADER_BYTES;
    if (total > WIRE_WORKER_MESSAGE_MAX || offset != fragments->received ||
        (offset > 0 && total != fragments->length) || payload > total - offset) {
        return -EBADMSG;
    }
    if (offset == 0) {
        fragments->bytes = malloc(total);
        if (fragments->bytes == NULL) {
            return -ENOMEM;
        }
        fragments->length = total;
    }
    memcpy(fragments->bytes + offset, at, payload);
    fragments->received += payload;
    return 0;
}

void fragments_clear(struct fragments *fragments)
{
    free(fragments->bytes);
    *fragments = (struct fragments){0};
}
