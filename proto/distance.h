/* The edit distance behind "did you mean". A header, like duration.h. */
#ifndef SEQSYNC_PROTO_DISTANCE_H
#define SEQSYNC_PROTO_DISTANCE_H

#include <ctype.h>
#include <stdint.h>
#include <string.h>

#define DISTANCE_BYTES_MAX 63 /* longer words are compared up to here */

/* The insertions, deletions and substitutions that turn @a into @b, whatever their letter case. */
static inline uint32_t edit_distance(const char *a, const char *b)
{
    uint32_t row[DISTANCE_BYTES_MAX + 1] = {0};
    const size_t width = strnlen(b, DISTANCE_BYTES_MAX);

    for (size_t j = 0; j <= width; j++) {
        row[j] = (uint32_t)j;
    }
    for (size_t i = 0; a[i] != '\0' && i < DISTANCE_BYTES_MAX; i++) {
        uint32_t diagonal = row[0];

        row[0] = (uint32_t)i + 1;
        for (size_t j = 1; j <= width; j++) {
            const uint32_t change =
                diagonal + (tolower((unsigned char)a[i]) != tolower((unsigned char)b[j - 1]));
            const uint32_t shift = 1 + (row[j] < row[j - 1] ? row[j] : row[j - 1]);

            diagonal = row[j];
            row[j] = change < shift ? change : shift;
        }
    }
    return row[width];
}

#endif
