/*
 * A look at protobuf bytes before libprotobuf-c sees them: no recursion, no allocation. It bounds
 * what unpacking can cost (nesting depth, number of fields, every length within its message) and
 * refuses a field or oneof given twice (libprotobuf-c would merge the two) and strings with a NUL
 * inside (the rest would be lost).
 */
#ifndef SEQSYNC_PROTO_SCAN_H
#define SEQSYNC_PROTO_SCAN_H

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>

#define SCAN_DEPTH_MAX 4 /* messages inside each other; the deepest legal one has 4 */

/*
 * NULL, or a static sentence saying what is wrong. At most @fields_max fields are let through, in
 * all messages together; elements of packed arrays count. *@ret_fields is their number. Every
 * message known to @descriptor has at most 64 fields. An unknown field is refused unless
 * @skip_unknown; then it counts as one field and its contents are not parsed.
 */
const char *scan_message(const ProtobufCMessageDescriptor *descriptor, const uint8_t *bytes,
                         size_t length, uint32_t fields_max, bool skip_unknown,
                         uint32_t *ret_fields);

#endif
