/*
 * How a bucket is cut, and where its partials lie. A bucket is cut into pieces, a piece into one
 * slice for each member, in the order of core/types/teams.h. What travels between two members of a
 * team are the slices that one of them covers; between teams, the slice that one owns. Without
 * teams, who covers a slice owns it.
 */
#include "daemon/core/state/bucket.h"
#include "daemon/job/state/job_state.h"
#include "proto/wire.h"

#include <assert.h>

/*
 * A piece should be small beside its bucket, or the wire waits for the first and for the last one;
 * and large beside what a sum and a transfer cost besides moving bytes, some tens of microseconds.
 */
#define UNIT_ELEMENTS ((size_t)64) /* whole cache lines of every type, a block of every codec */
#define PIECES 8                   /* as long as they are neither little nor much */
#define PIECE_BYTES_MIN ((size_t)512 << 10)
#define PIECE_BYTES_ALONE_MAX ((size_t)4 << 20) /* on one node, for the lanes: a cache holds it */

/* An eighth of @bytes, within limits. */
static size_t eighth(size_t bytes, size_t max)
{
    const size_t wanted = bytes / PIECES;

    return wanted < PIECE_BYTES_MIN ? PIECE_BYTES_MIN : wanted > max ? max : wanted;
}

/* Of what two members of a team exchange: one frame, since each costs both ends some wake-ups. */
static size_t slice_elements(const struct job *job, uint32_t bucket)
{
    const size_t element = job_partial_element_bytes(job, bucket);
    const size_t bytes = job->buckets[bucket].elements * element / job->teams.places;

    return eighth(bytes, WIRE_BULK_CHUNK_BYTES) / element;
}

/* Every slice of a piece, but for the last piece's, has the same length, in whole units. */
static size_t piece_elements(const struct job *job, uint32_t bucket)
{
    const size_t unit = UNIT_ELEMENTS * job->member_count;
    const size_t least =
        (job->buckets[bucket].elements + BUCKET_PIECES_MAX - 1) / BUCKET_PIECES_MAX;
    const size_t wanted = job->member_count == 1
                              ? eighth(job_bucket_bytes(job, bucket), PIECE_BYTES_ALONE_MAX) /
                                    job_element_bytes(job, bucket)
                              : slice_elements(job, bucket) * job->teams.places;

    return ((wanted > least ? wanted : least) + unit - 1) / unit * unit;
}

uint32_t job_piece_count(const struct job *job, uint32_t bucket)
{
    const size_t of_piece = piece_elements(job, bucket);
    const size_t count = (job->buckets[bucket].elements + of_piece - 1) / of_piece;

    return count > 0 ? (uint32_t)count : 1;
}

void job_piece(const struct job *job, uint32_t bucket, uint32_t piece, size_t *ret_first,
               size_t *ret_count)
{
    const size_t of_piece = piece_elements(job, bucket);
    const size_t left = job->buckets[bucket].elements - piece * of_piece;

    *ret_first = piece * of_piece;
    *ret_count = left < of_piece ? left : of_piece;
}

/* ---- slices ---- */

static struct job_span span_of(const struct job *job, uint32_t bucket, uint32_t piece,
                               struct teams_run run)
{
    size_t first, count;

    job_piece(job, bucket, piece, &first, &count);
    const size_t units = (count + UNIT_ELEMENTS - 1) / UNIT_ELEMENTS;
    const size_t begin = units * run.first / job->member_count * UNIT_ELEMENTS;
    const size_t end = units * (run.first + run.count) / job->member_count * UNIT_ELEMENTS;
    return (struct job_span){.first = first + (begin < count ? begin : count),
                             .count =
                                 (end < count ? end : count) - (begin < count ? begin : count)};
}

struct job_span job_slice(const struct job *job, uint32_t bucket, uint32_t piece, uint32_t member)
{
    return span_of(job, bucket, piece, (struct teams_run){teams_slice(&job->teams, member), 1});
}

uint32_t job_cover(const struct job *job, uint32_t bucket, uint32_t piece, uint32_t member,
                   struct job_span ret[TEAMS_RUNS_MAX])
{
    struct teams_run runs[TEAMS_RUNS_MAX];
    const uint32_t count = teams_cover(&job->teams, member, runs);

    for (uint32_t i = 0; i < count; i++) {
        ret[i] = span_of(job, bucket, piece, runs[i]);
    }
    return count;
}

uint32_t job_shared(const struct job *job, uint32_t bucket, uint32_t piece, uint32_t peer,
                    uint32_t holder, struct job_span ret[TEAMS_RUNS_MAX])
{
    if (teams_team_of(&job->teams, peer) == teams_team_of(&job->teams, job->member)) {
        return job_cover(job, bucket, piece, holder, ret);
    }
    ret[0] = job_slice(job, bucket, piece, holder);
    return 1;
}

/* ---- what is received, and the team's partial ---- */

/* Elements of some slices of each piece, one piece after the other, before @piece. */
static size_t elements_before(const struct job *job, uint32_t bucket, uint32_t piece,
                              uint32_t slices)
{
    return piece * (piece_elements(job, bucket) / job->member_count * slices);
}

/* Likewise of all pieces, in whole units. */
static size_t elements_of(const struct job *job, uint32_t bucket, uint32_t slices,
                          const struct job_span *last, uint32_t span_count)
{
    size_t count = 0;

    for (uint32_t i = 0; i < span_count; i++) {
        count += last[i].count;
    }
    return elements_before(job, bucket, job_piece_count(job, bucket) - 1, slices) +
           (count + UNIT_ELEMENTS - 1) / UNIT_ELEMENTS * UNIT_ELEMENTS;
}

size_t job_cover_elements(const struct job *job, uint32_t bucket)
{
    struct job_span last[TEAMS_RUNS_MAX];
    const uint32_t count =
        job_cover(job, bucket, job_piece_count(job, bucket) - 1, job->member, last);

    return elements_of(job, bucket, job->links.owner_count, last, count);
}

size_t job_slice_elements(const struct job *job, uint32_t bucket)
{
    const struct job_span last =
        job_slice(job, bucket, job_piece_count(job, bucket) - 1, job->member);

    return elements_of(job, bucket, 1, &last, 1);
}

/* Place in a list of links without ourselves; -1 = not there. */
static int32_t place_of(const struct job *job, const uint16_t *links, uint32_t count,
                        uint32_t member)
{
    const int32_t place = teams_find(links, count, member);

    return place < 0 || place < teams_find(links, count, job->member) ? place : place - 1;
}

uint8_t *job_received_partial(const struct job *job, uint32_t bucket, uint32_t piece,
                              uint32_t member)
{
    const struct teams_links *links = &job->links;
    const int32_t mate = place_of(job, links->mates, links->mate_count, member);
    const int32_t coverer = place_of(job, links->coverers, links->coverer_count, member);
    const struct job_region *region = mate >= 0 ? &job->mate_region : &job->coverer_region;
    const size_t first = mate >= 0 ? 0 : (links->mate_count - 1) * job->mate_region.bytes;
    const uint32_t slices = mate >= 0 ? links->owner_count : 1;

    assert(member != job->member && (mate >= 0 || coverer >= 0));
    return job->slice_partials + first + (size_t)(mate >= 0 ? mate : coverer) * region->bytes +
           region->offsets[bucket] +
           job_wire_bytes(job, bucket, elements_before(job, bucket, piece, slices));
}

uint8_t *job_team_partial(const struct job *job, uint32_t bucket, uint32_t piece, size_t element)
{
    const struct teams_links *links = &job->links;
    const size_t first = (links->mate_count - 1) * job->mate_region.bytes +
                         (links->coverer_count - 1) * job->coverer_region.bytes;
    size_t at = elements_before(job, bucket, piece, links->owner_count);
    struct job_span spans[TEAMS_RUNS_MAX];
    const uint32_t count = job_cover(job, bucket, piece, job->member, spans);

    for (uint32_t i = 0; i < count; i++) {
        if (element <= spans[i].first + spans[i].count) {
            at += element - spans[i].first;
            break;
        }
        at += spans[i].count;
    }
    return job->slice_partials + first + job->team_region.offsets[bucket] +
           at * job_partial_element_bytes(job, bucket);
}

size_t job_received_bytes(const struct job *job)
{
    return (job->links.mate_count - 1) * job->mate_region.bytes +
           (job->links.coverer_count - 1) * job->coverer_region.bytes + job->team_region.bytes;
}
