/*
 * One of four ranks that report a run which has long waited for rank 3. Ranks 2 and 3 also have the
 * job "part", which they name in their reports, and ranks 0 and 1 the job "other", which they do
 * not. SIGUSR1 has a rank enter a barrier of that second job.
 */
#include <pthread.h>
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <seqsync/session.h>
#include <seqsync/status.h>
#include <signal.h>
#include <stdio.h>
#include <unistd.h>

#define SECOND_NS UINT64_C(1000000000)

static void check(const struct seqsync_session *session, int status)
{
    if (status != 0) {
        printf("failed: %s\n", seqsync_session_error(session));
        _exit(1);
    }
}

static struct seqsync_session *join(const struct seqsync_session_options *options)
{
    struct seqsync_session *session = NULL;
    const int status = seqsync_session_open(options, &session);

    check(session, status);
    check(session, seqsync_session_register(session, NULL, 0, NULL, 0));
    return session;
}

static void *keep_reporting(void *run)
{
    const uint32_t rank = (uint32_t)seqsync_session_rank(run);
    struct seqsync_report report = {.size = sizeof(report),
                                    .steps = 7,
                                    .step_tokens = 100,
                                    .step_ns = SECOND_NS / 2,
                                    .usual_step_ns = SECOND_NS,
                                    .batches = 8,
                                    .split_batches = 2,
                                    .summed_bytes = 4096,
                                    .peak_bytes = 1000 + rank,
                                    .still_ns = 30 * SECOND_NS,
                                    .idle_ns = 30 * SECOND_NS,
                                    .job_count = rank / 2,
                                    .jobs = {seqsync_report_key("part")},
                                    .counter_count = 1,
                                    .counters = {{.begun = rank != 3}}};

    check(run, seqsync_report_send(run, &report) != SEQSYNC_ERR_INVALID);
    report.group_size = 2;
    snprintf(report.host, sizeof(report.host), "host%u", rank % 2);
    while (seqsync_report_send(run, &report) == 0) {
        usleep(100000);
    }
    return NULL;
}

int main(void)
{
    pthread_t reporter;
    sigset_t signals;
    int number;

    (void)setvbuf(stdout, NULL, _IOLBF, 0);
    sigemptyset(&signals);
    sigaddset(&signals, SIGUSR1);
    pthread_sigmask(SIG_BLOCK, &signals, NULL);
    struct seqsync_session *run = join(NULL);
    const int32_t rank = seqsync_session_rank(run);
    const struct seqsync_session_options options = {.size = sizeof(options),
                                                    .job = rank < 2 ? "other" : "part",
                                                    .rank = rank % 2,
                                                    .world_size = 2};
    struct seqsync_session *second = join(&options);
    check(second, pthread_create(&reporter, NULL, keep_reporting, run));
    puts("ready");
    while (sigwait(&signals, &number) == 0) {
        check(second, seqsync_barrier(second));
        puts("passed");
    }
    return 1;
}
