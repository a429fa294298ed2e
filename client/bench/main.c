/*
 * usage: seqsync-bench-worker KIND FROM_BYTES TO_BYTES TOKENS ROUNDS
 *
 * For seqctl bench, which checks what it passes. Rank, world size, socket, job and admin endpoint
 * come from the environment.
 */
#include "client/bench/bench.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sysexits.h>

static const struct {
    const char *name;
    void (*run)(struct bench *bench);
} kinds[] = {
    {"net", bench_net},
    {"reduce", bench_reduce},
    {"exchange", bench_exchange},
    {"attention", bench_attention},
};

static bool parse_argv(int argc, char **argv, struct bench *bench, size_t *ret_kind)
{
    if (argc != 6) {
        return false;
    }
    bench->from_bytes = strtoull(argv[2], NULL, 10);
    bench->to_bytes = strtoull(argv[3], NULL, 10);
    bench->tokens = (uint32_t)strtoul(argv[4], NULL, 10);
    bench->rounds = (uint32_t)strtoul(argv[5], NULL, 10);
    for (size_t i = 0; i < sizeof(kinds) / sizeof(kinds[0]); i++) {
        if (strcmp(argv[1], kinds[i].name) == 0) {
            *ret_kind = i;
            return bench->from_bytes > 0 && bench->rounds > 0 && bench->rounds <= BENCH_ROUNDS_MAX;
        }
    }
    return false;
}

int main(int argc, char **argv)
{
    static struct bench bench;
    const char *job = getenv("SEQSYNC_JOB");
    const char *progress = getenv("SEQSYNC_PROGRESS");
    size_t kind;
    if (!parse_argv(argc, argv, &bench, &kind) || !job) {
        fprintf(stderr, "seqsync-bench-worker is started by seqctl and cannot be run directly.\n"
                        "usage: seqctl bench net|reduce|exchange|attention\n");
        return EX_USAGE;
    }
    snprintf(bench.job, sizeof(bench.job), "%s", job);
    bench.shows_progress = progress && strcmp(progress, "1") == 0;
    bench_open(&bench);
    kinds[kind].run(&bench);
    bench_close(&bench);
    return EX_OK;
}
