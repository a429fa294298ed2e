/* In what order a job's transfers go: what is waited for soonest goes first. */
#include "daemon/job/step/step.h"
#include "tests/unit/job/test_job_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

static uint32_t priority; /* of the last send */

void __wrap_bulk_submit(struct bulk *bulk, struct bulk_send *send);

/* The peer takes it at once. */
void __wrap_bulk_submit(struct bulk *bulk, struct bulk_send *send)
{
    (void)bulk;
    priority = send->priority;
    send->done(send);
}

static uint32_t priority_of(const struct job_fixture *f, enum transfer_kind kind, uint32_t id)
{
    const struct send_order order = {
        .job = f->job->id, .step = 1, .kind = kind, .id = id, .node = 1};

    assert_int_equal(job_send(f->job, &order), 0);
    return priority;
}

/* Keys before gradients; of these, the buckets that the next forward pass uses first, whichever are
 * ready first; and what others must still sum before what is summed. */
static void what_is_used_first_goes_first(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    assert_true(job_fixture_plan(&f, 1, 1000));
    uint32_t last = priority_of(&f, TRANSFER_KV, 0);
    for (uint32_t bucket = 0; bucket < f.job->schema.bucket_count; bucket++) {
        const uint32_t partial = priority_of(&f, TRANSFER_PARTIAL, bucket);
        assert_true(partial > last);
        last = priority_of(&f, TRANSFER_RESULT, bucket);
        assert_true(last > partial);
    }
    job_fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(what_is_used_first_goes_first),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
