/* How buckets are cut, so that the wire has something to do while the rest is still summed. */
#include "daemon/job/state/job_state.h"
#include "proto/wire.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

/* What is cut by, and nothing else of a job. */
static void cut_init(struct job *job, uint32_t nodes, uint64_t elements)
{
    job->member_count = nodes;
    teams_init(&job->teams, nodes, TEAMS_DIRECT_DEFAULT);
    job->buckets[0] = (struct seqsync_bucket_shape){.elements = elements, .role = SEQSYNC_PARTIAL};
}

static void expect_pipeline(size_t bytes)
{
    static struct job job;

    cut_init(&job, 2, bytes / sizeof(float));
    const uint32_t count = job_piece_count(&job, 0);
    assert_true(count >= 8);
    for (uint32_t piece = 0; piece < count; piece++) {
        for (uint32_t member = 0; member < 2; member++) {
            const struct job_span slice = job_slice(&job, 0, piece, member);
            assert_true(slice.count > 0 && slice.count * sizeof(float) <= WIRE_BULK_CHUNK_BYTES);
        }
    }
}

static void a_large_bucket_is_cut_into_a_pipeline_of_frames(void **state)
{
    (void)state;
    expect_pipeline((size_t)8 << 20);
    expect_pipeline((size_t)16 << 20);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_large_bucket_is_cut_into_a_pipeline_of_frames),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
