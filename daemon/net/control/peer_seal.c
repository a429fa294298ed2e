#include "daemon/net/control/peer_seal.h"

#include "daemon/math/checksum.h"

#include <assert.h>
#include <endian.h>
#include <string.h>

/* Field 20, fixed64: encoders write fields by their numbers, so it is the last one. */
static const uint8_t tag[2] = {0xA1, 0x01};

static bool has_seal(const uint8_t *bytes, size_t length)
{
    return length >= sizeof(tag) + sizeof(uint64_t) &&
           memcmp(bytes + length - sizeof(uint64_t) - sizeof(tag), tag, sizeof(tag)) == 0;
}

static uint64_t seal_of(const uint8_t *bytes, size_t length)
{
    return htole64(checksum_xxh3(bytes, length - sizeof(uint64_t)));
}

void peer_seal(uint8_t *bytes, size_t length)
{
    assert(has_seal(bytes, length));
    const uint64_t seal = seal_of(bytes, length);
    memcpy(bytes + length - sizeof(seal), &seal, sizeof(seal));
}

bool peer_seal_holds(const uint8_t *bytes, size_t length)
{
    if (!has_seal(bytes, length)) {
        return false;
    }
    const uint64_t seal = seal_of(bytes, length);
    return memcmp(bytes + length - sizeof(seal), &seal, sizeof(seal)) == 0;
}
