/* What only the daemon knows, asked as seqctl asks. A daemon that does not answer costs figures and
 * not the run: its admin socket may be another group's. */
#include "client/ctl/common/ask.h"

#include "client/bench/bench.h"

#include <stdlib.h>
#include <string.h>
#include <time.h>

#define ARRIVAL_TRIES 50
#define RTT_SECONDS 3

static struct ctl asker(void)
{
    const char *admin = getenv("SEQSYNC_ADMIN");
    return (struct ctl){.admin = admin && admin[0] ? admin : CTL_ADMIN_DEFAULT,
                        .timeout_ns = 5000000000u};
}

/* The nodes in the order of their numbers; false if it is not the daemon of this rank's node that
 * answers. */
static bool ask_nodes(const struct bench *bench, struct ask *ask)
{
    const struct ctl ctl = asker();
    struct error error;
    int status = ask_daemon(ask, &ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_NODES, NULL, &error);
    return status == EX_OK && (int32_t)ask->answer->n_nodes == bench->nodes &&
           ask->answer->nodes[bench->node]->self;
}

void bench_ask_names(struct bench *bench)
{
    struct ask ask = ASK_NULL;
    if (ask_nodes(bench, &ask)) {
        for (int32_t node = 0; node < bench->nodes; node++) {
            snprintf(bench->names[node], sizeof(bench->names[node]), "%s",
                     ask.answer->nodes[node]->name);
        }
    }
    ask_deinit(&ask);
}

/* Whether the daemon has heard of every other node how long the way is. */
static bool ask_rtt(const struct bench *bench, double ret[SEQSYNC_NODES_MAX], bool *ret_all)
{
    struct ask ask = ASK_NULL;
    bool known = ask_nodes(bench, &ask);
    *ret_all = true;
    for (int32_t node = 0; known && node < bench->nodes; node++) {
        ret[node] = 1e-9 * (double)ask.answer->nodes[node]->rtt_ns;
        *ret_all = *ret_all && (node == bench->node || ret[node] > 0);
    }
    ask_deinit(&ask);
    return known;
}

void bench_ask_rtt(const struct bench *bench, double ret[SEQSYNC_NODES_MAX])
{
    /* A daemon asks another one for a sign of life when it has been silent for a while. */
    const struct timespec pause = {.tv_nsec = 50000000};
    const double deadline = bench_seconds() + RTT_SECONDS;
    bool all = false;
    memset(ret, 0, SEQSYNC_NODES_MAX * sizeof(*ret));
    while (ask_rtt(bench, ret, &all) && !all && bench_seconds() < deadline) {
        nanosleep(&pause, NULL);
    }
}

static bool ask_moved(const char *job, struct bench_moved *ret)
{
    const struct ctl ctl = asker();
    struct ask ask = ASK_NULL;
    struct error error;
    int status = ask_daemon(&ask, &ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_SHARDS, job, &error);
    bool known = status == EX_OK && ask.answer->shards;
    if (known) {
        ret->planned = ask.answer->shards->kv_planned_bytes;
        ret->moved = ask.answer->shards->kv_moved_bytes;
    }
    ask_deinit(&ask);
    return known;
}

bool bench_ask_moved(const struct bench *bench, const char *job, struct bench_moved *ret)
{
    (void)bench;
    /* The daemon may count an arrival shortly after the worker has seen it. */
    for (int i = 0; i < ARRIVAL_TRIES; i++) {
        if (!ask_moved(job, ret)) {
            return false;
        }
        if (ret->moved >= ret->planned) {
            break;
        }
    }
    return true;
}
