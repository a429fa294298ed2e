#include "client/ctl/bench/bench.h"

#include "client/ctl/bench/bench_answer.h"
#include "client/ctl/common/ask.h"
#include "client/ctl/run/run.h"
#include "client/lib/environment.h"

#include <limits.h>
#include <seqsync/types.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#define SOCKET_DEFAULT "/run/seqsync/seqsync.sock"
#define WORKERS_DEFAULT 2
#define KIBI 1024u
#define MEBI (1024u * KIBI)

/* What is measured, and what is chosen where the user says nothing. */
struct kind {
    const char *name;
    uint32_t nodes; /* of private daemons */
    uint32_t rounds;
    uint32_t from_bytes; /* 0 = --from has no meaning */
    uint32_t to_bytes;   /* 0 = neither has --to */
    uint32_t tokens;     /* 0 = --tokens has no meaning */
};

static const struct kind kinds[] = {
    {.name = "net", .nodes = 2, .rounds = 5, .to_bytes = 32 * MEBI},
    {.name = "reduce", .nodes = 1, .rounds = 11, .from_bytes = 4 * KIBI, .to_bytes = 256 * MEBI},
    {.name = "exchange", .nodes = 1, .rounds = 11, .from_bytes = 256 * KIBI, .to_bytes = 64 * MEBI},
    {.name = "attention", .nodes = 1, .rounds = 5, .tokens = 2048},
};

static const struct kind *kind_find(const char *name, struct error *error)
{
    for (size_t i = 0; i < sizeof(kinds) / sizeof(kinds[0]); i++) {
        if (strcmp(name, kinds[i].name) == 0) {
            return &kinds[i];
        }
    }
    error_set(error, EX_USAGE, "USAGE", "there is no bench \"%s\"", name);
    error_cause(error, "expected net, reduce, exchange or attention");
    return NULL;
}

/* Fills in what the user did not say; EX_OK, or fills @error. */
static int options_take(struct ctl_bench *bench, const struct kind *kind, struct error *error)
{
    const char *wrong = NULL;
    wrong = bench->from_bytes && !kind->from_bytes ? "--from" : wrong;
    wrong = bench->to_bytes && !kind->to_bytes ? "--to" : wrong;
    wrong = bench->tokens && !kind->tokens ? "--tokens" : wrong;
    if (wrong) {
        error_set(error, EX_USAGE, "USAGE", "bench %s has no %s", kind->name, wrong);
        return error_hint(error, "seqctl bench --help");
    }
    if (bench->socket && bench->nodes) {
        error_set(error, EX_USAGE, "USAGE", "--nodes and --socket exclude each other");
        return error_cause(error, "--nodes starts daemons, --socket is that of one that runs");
    }
    bench->rounds = bench->rounds ? bench->rounds : kind->rounds;
    bench->tokens = bench->tokens ? bench->tokens : kind->tokens;
    bench->to_bytes = bench->to_bytes ? bench->to_bytes : kind->to_bytes;
    if (!bench->from_bytes) {
        bench->from_bytes = kind->from_bytes < bench->to_bytes ? kind->from_bytes : bench->to_bytes;
    }
    if (bench->from_bytes > bench->to_bytes) {
        return error_set(error, EX_USAGE, "USAGE", "--from is more than --to");
    }
    return EX_OK;
}

/* ---- where ---- */

/* Whether a launcher has told this process a rank, as libseqsync looks for it. */
static bool is_launched(void)
{
    struct seqsync__environment environment;
    seqsync__environment_read(&environment);
    return environment.launched || environment.ranks_problem;
}

static bool is_socket(const char *path)
{
    struct stat status;
    return stat(path, &status) == 0 && S_ISSOCK(status.st_mode);
}

/* The daemon to join, NULL = start some. */
static const char *socket_choose(const struct ctl_bench *bench)
{
    const char *told = getenv("SEQSYNC_SOCKET");
    if (bench->socket) {
        return bench->socket;
    }
    if (bench->nodes) {
        return NULL;
    }
    if (told && told[0]) {
        return told;
    }
    return is_launched() || is_socket(SOCKET_DEFAULT) ? SOCKET_DEFAULT : NULL;
}

/*
 * All ranks that a launcher started must find the same name, which is not that of the job that they
 * may be part of.
 */
static void job_name(char out[SEQSYNC_NAME_MAX + 1], const char *kind, bool launched)
{
    if (launched) {
        struct seqsync__environment environment;
        seqsync__environment_read(&environment);
        snprintf(out, SEQSYNC_NAME_MAX + 1, "bench-%s-%.45s", kind, environment.job);
    } else {
        snprintf(out, SEQSYNC_NAME_MAX + 1, "bench-%s-%d", kind, (int)getpid());
    }
    for (char *c = out; *c; c++) {
        bool legal = (*c >= 'A' && *c <= 'Z') || (*c >= 'a' && *c <= 'z') ||
                     (*c >= '0' && *c <= '9') || strchr("._-", *c);
        *c = legal ? *c : '-';
    }
}

/* ---- the run ---- */

/* All that the workers wrote, or NULL. The caller frees it. */
static char *read_all(int fd, size_t *ret_length)
{
    off_t end = lseek(fd, 0, SEEK_END);
    char *bytes = end >= 0 ? calloc(1, (size_t)end + 1) : NULL;
    size_t length = 0;
    ssize_t count = 1;
    while (bytes && count > 0 && length < (size_t)end) {
        count = pread(fd, bytes + length, (size_t)end - length, (off_t)length);
        length += count > 0 ? (size_t)count : 0;
    }
    *ret_length = length;
    return bytes;
}

/* What the run of exit status @status has to say. */
static int answer(const struct ctl *ctl, const struct kind *kind, const char *where, bool launched,
                  int status, int out_fd, struct error *error)
{
    struct bench_answer answer;
    size_t length;
    char *bytes = read_all(out_fd, &length);
    bench_answer_init(&answer);
    if (bytes) {
        bench_answer_read(&answer, bytes, length, ctl->err);
    }
    free(bytes);
    if (status && answer.failed) {
        *error = answer.error;
        error->exit_status = status;
    } else if (!status && json_array_size(answer.rows)) {
        status = bench_answer_show(&answer, ctl, kind->name, where, error);
    } else if (!status && !launched) { /* of launched workers, that of rank 0 has all figures */
        status = error_set(error, EX_SOFTWARE, "NO_FIGURES", "the workers told no figures");
    }
    bench_answer_deinit(&answer);
    return status;
}

struct numbers {
    char texts[4][24];
};

/* The workers' command line. */
static void words_fill(char *words[7], struct numbers *numbers, char *program,
                       const struct ctl_bench *bench, const struct kind *kind)
{
    /* Where sizes mean nothing, what is passed must be a number all the same. */
    const uint32_t values[] = {bench->from_bytes ? bench->from_bytes : BENCH_BYTES_LEAST,
                               bench->to_bytes ? bench->to_bytes : BENCH_BYTES_LEAST, bench->tokens,
                               bench->rounds};
    words[0] = program;
    words[1] = (char *)kind->name;
    for (size_t i = 0; i < 4; i++) {
        snprintf(numbers->texts[i], sizeof(numbers->texts[i]), "%u", values[i]);
        words[2 + i] = numbers->texts[i];
    }
    words[6] = NULL;
}

static int run_workers(const struct ctl *ctl, const struct kind *kind, const char *socket,
                       struct error *error)
{
    char program[PATH_MAX];
    char job[SEQSYNC_NAME_MAX + 1];
    char admin[PATH_MAX];
    char *words[7];
    struct numbers numbers;
    struct ctl inner = *ctl;
    bool launched = socket && !ctl->bench.workers && is_launched();
    int status = program_find(program, &program_bench_worker, error);
    if (status) {
        return status;
    }
    words_fill(words, &numbers, program, &ctl->bench, kind);
    job_name(job, kind->name, launched);
    inner.words = words;
    inner.word_count = 6;
    inner.admin = ask_endpoint(admin, sizeof(admin), ctl->admin);
    inner.run.prefix = CTL_PREFIX_NEVER;
    inner.run.nodes = socket ? 0 : ctl->bench.nodes ? ctl->bench.nodes : kind->nodes;
    inner.run.workers = ctl->bench.workers ? ctl->bench.workers : launched ? 1 : WORKERS_DEFAULT;
    if (!ctl->bench.workers && inner.run.workers < inner.run.nodes) {
        inner.run.workers = inner.run.nodes;
    }
    int out_fd = memfd_create("seqctl-bench", MFD_CLOEXEC);
    if (out_fd < 0) {
        return error_set(error, EX_OSERR, "NO_FILE", "cannot hold what the workers tell: %m");
    }
    struct guard_request request = {.ctl = &inner,
                                    .job = job,
                                    .out_fd = out_fd,
                                    .is_bench = true,
                                    .socket = socket,
                                    .launched = launched};
    status = run_job(&request, error);
    status = error->exit_status ? status
                                : answer(ctl, kind, socket ? socket : "private daemons", launched,
                                         status, out_fd, error);
    close(out_fd);
    return status;
}

/* What is for daemons of our own says nothing to one that runs. */
static int private_check(const struct ctl *ctl, const char *socket, struct error *error)
{
    const char *wrong = ctl->run.setting_count ? "--set"
                        : ctl->run.keep_logs   ? "--keep-logs"
                                               : NULL;
    if (!socket || !wrong) {
        return EX_OK;
    }
    error_set(error, EX_USAGE, "USAGE", "%s is for private daemons, not for the one at %s", wrong,
              socket);
    return error_hint(error, "--nodes 1");
}

int bench_run(struct ctl *ctl, struct error *error)
{
    const struct kind *kind = kind_find(ctl->words[0], error);
    int status = kind ? options_take(&ctl->bench, kind, error) : EX_USAGE;
    if (status) {
        return status;
    }
    const char *socket = socket_choose(&ctl->bench);
    status = private_check(ctl, socket, error);
    return status ? status : run_workers(ctl, kind, socket, error);
}
