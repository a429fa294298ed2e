/* The reports of a run, on their way from a worker to seqctl. */
#include "proto/report.h"
#include "tests/unit/proto/test_frame_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <string.h>

static void a_worker_sends_a_valid_report_of_any_later_size(void **state)
{
    static const struct seqsync_report wrong[] = {
        {.group_size = 0},
        {.group_size = SEQSYNC_RANKS_MAX + 1},
        {.group_size = 1, .job_count = SEQSYNC_REPORT_KEYS_MAX + 1},
        {.group_size = 1, .counter_count = SEQSYNC_REPORT_KEYS_MAX + 1},
        {.group_size = 1, .split_batches = 1},
        {.group_size = 1, .step_tokens = INT64_MAX / SEQSYNC_RANKS_MAX},
        {.group_size = 1, .still_ns = INT64_MAX},
        {.group_size = 1, .host = "\033[2J"},
        {.group_size = 1, .host = {[SEQSYNC_NAME_MAX] = 'x'}},
    };
    struct seqsync_report longer[2] = {{.group_size = 1}};
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__Report report = SEQSYNC__WORKER__REPORT__INIT;

    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_REPORT;
    message.report = &report;
    fixture_expect_refused(*state, PLANE_WORKER, &message.base, "too short");
    report.figures = (ProtobufCBinaryData){sizeof(longer), (uint8_t *)longer};
    fixture_expect_ok(*state, PLANE_WORKER, &message.base);
    for (size_t i = 0; i < sizeof(wrong) / sizeof(wrong[0]); i++) {
        longer[0] = wrong[i];
        fixture_expect_refused(*state, PLANE_WORKER, &message.base, "report: ");
    }
    assert_int_equal(report_key(""), 0x02cc5d05); /* released libraries compute it too */
}

static void a_peer_sends_valid_reports(void **state)
{
    struct seqsync_report report = {.group_size = 1};
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    Seqsync__Peer__Notes notes = SEQSYNC__PEER__NOTES__INIT;
    Seqsync__Peer__RunNote run = SEQSYNC__PEER__RUN_NOTE__INIT;
    Seqsync__Peer__RankNote good = SEQSYNC__PEER__RANK_NOTE__INIT;
    Seqsync__Peer__RankNote *list[WIRE_NOTES_MAX + 1];

    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_NOTES;
    message.notes = &notes;
    notes.run = &run;
    good.figures = (ProtobufCBinaryData){sizeof(report), (uint8_t *)&report};
    for (size_t i = 0; i <= WIRE_NOTES_MAX; i++) {
        list[i] = &good;
    }
    run.job = 1;
    run.ranks = list;
    run.n_ranks = WIRE_NOTES_MAX + 1;
    fixture_expect_refused(*state, PLANE_PEER, &message.base, "reports of a run");
    run.n_ranks--;
    fixture_expect_ok(*state, PLANE_PEER, &message.base);

    Seqsync__Peer__RankNote wrong[] = {good, good, good, good, good};
    wrong[0].rank = SEQSYNC_RANKS_MAX;
    wrong[1].figures.len--;
    wrong[2].silent_ns = UINT64_MAX;
    wrong[3].shard_tokens = -1;
    wrong[4].strategy = (char[]){"\n"};
    for (size_t i = 0; i < sizeof(wrong) / sizeof(wrong[0]); i++) {
        list[0] = &wrong[i];
        fixture_expect_refused(*state, PLANE_PEER, &message.base, "reports of a run");
    }
}

static void an_answer_has_valid_ranks(void **state)
{
    Seqsync__Admin__Answer answer = SEQSYNC__ADMIN__ANSWER__INIT;
    Seqsync__Admin__Status status = SEQSYNC__ADMIN__STATUS__INIT;
    Seqsync__Admin__Job job = SEQSYNC__ADMIN__JOB__INIT, *jobs = &job;
    Seqsync__Admin__RunRank good = SEQSYNC__ADMIN__RUN_RANK__INIT, *ranks = &good;
    Seqsync__Admin__RunRank wrong[] = {good, good, good, good, good};

    answer.protocol = WIRE_PROTOCOL;
    answer.status = &status;
    status.runs = &jobs;
    job.ranks = &ranks;
    status.n_runs = job.n_ranks = job.world_size = 1;
    fixture_expect_ok(*state, PLANE_ANSWER, &answer.base);
    wrong[0].rank = 1;
    wrong[1].group = 1;
    wrong[2].split_batches = 1;
    wrong[3].shard_tokens = -1;
    wrong[4].host = (char[]){"\n"};
    for (size_t i = 0; i < sizeof(wrong) / sizeof(wrong[0]); i++) {
        ranks = &wrong[i];
        fixture_expect_refused(*state, PLANE_ANSWER, &answer.base, "out of their limits");
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_worker_sends_a_valid_report_of_any_later_size),
        cmocka_unit_test(a_peer_sends_valid_reports),
        cmocka_unit_test(an_answer_has_valid_ranks),
    };

    return cmocka_run_group_tests_name("frame_report", tests, fixture_setup, fixture_teardown);
}
