#include "client/ctl/command.h"

#include "client/ctl/bench/bench.h"
#include "client/ctl/common/show.h"
#include "client/ctl/plan/plan.h"
#include "client/ctl/query/query.h"
#include "client/ctl/run/guard.h"
#include "client/ctl/run/run.h"

#include <seqsync/types.h>
#include <stddef.h>
#include <string.h>

#define AT(field) offsetof(struct ctl, field)

const struct option_entry command_global_options[] = {
    {.name = "admin",
     .letter = 'a',
     .kind = OPTION_TEXT,
     .argument = "ENDPOINT",
     .help = "the daemon to ask: ipc:///PATH, /PATH or tcp://HOST:PORT; also SEQSYNC_ADMIN",
     .offset = AT(admin),
     .complete = COMPLETE_FILE},
    {.name = "timeout",
     .letter = 't',
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "give up after so long (5s)",
     .offset = AT(timeout_ns)},
    {.name = "format",
     .letter = 'o',
     .kind = OPTION_TEXT,
     .argument = "FORMAT",
     .help = "table, wide, json, csv or name",
     .offset = AT(format_text),
     .complete = COMPLETE_WORDS,
     .words = "table wide json csv name"},
    {.name = "json",
     .kind = OPTION_FLAG,
     .help = "answer and errors as JSON on standard output",
     .offset = AT(json)},
    {.name = "no-headers",
     .kind = OPTION_FLAG,
     .help = "tables without their first line",
     .offset = AT(no_headers)},
    {.name = "quiet",
     .letter = 'q',
     .kind = OPTION_FLAG,
     .help = "no answer on standard output, only the exit status",
     .offset = AT(quiet)},
    {.name = "help",
     .letter = 'h',
     .kind = OPTION_FLAG,
     .help = "this help, or that of a command",
     .offset = AT(help)},
    {.name = "version",
     .kind = OPTION_FLAG,
     .help = "as the command version",
     .offset = AT(version)},
    {0},
};

static const struct option_entry shards_options[] = {
    {.name = "heat",
     .kind = OPTION_FLAG,
     .help = "add a map of who reads whose keys (rows: query rank, columns: source rank)",
     .offset = AT(heat)},
    {0},
};

static const struct option_entry run_options[] = {
    {.name = "nodes",
     .letter = 'n',
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "how many private daemons (1)",
     .offset = AT(run.nodes),
     .least = 1,
     .most = GUARD_DAEMONS_MAX},
    {.name = "workers",
     .letter = 'w',
     .kind = OPTION_COUNT,
     .argument = "W",
     .help = "how many workers, spread over the daemons in blocks (1)",
     .offset = AT(run.workers),
     .least = 1,
     .most = SEQSYNC_RANKS_MAX},
    {.name = "job",
     .letter = 'j',
     .kind = OPTION_TEXT,
     .argument = "NAME",
     .help = "the job's name (that of COMMAND)",
     .offset = AT(run.job)},
    {.name = "prefix",
     .kind = OPTION_TEXT,
     .argument = "WHEN",
     .help = "put [rank 2] before each line: auto, always or never (auto: with several workers)",
     .offset = AT(run.prefix_text),
     .complete = COMPLETE_WORDS,
     .words = "auto always never"},
    {.name = "keep-logs",
     .kind = OPTION_TEXT,
     .argument = "DIR",
     .help = "leave the daemons' logs and config files in DIR",
     .offset = AT(run.keep_logs),
     .complete = COMPLETE_DIRECTORY},
    {.name = "log-level",
     .kind = OPTION_TEXT,
     .argument = "LEVEL",
     .help = "of the daemons: error, warning, notice, info or debug (info)",
     .offset = AT(run.log_level),
     .complete = COMPLETE_WORDS,
     .words = "error warning notice info debug"},
    {.name = "join-timeout",
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "how long the job may wait for its last worker",
     .offset = AT(run.join_timeout_ns)},
    {.name = "step-timeout",
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "how long one training step may take",
     .offset = AT(run.step_timeout_ns)},
    {.name = "peer-silence",
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "after how long a silent daemon counts as lost",
     .offset = AT(run.peer_silence_ns)},
    {.name = "grace",
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "how long the others may take to end after one failed, or after Ctrl-C (10s)",
     .offset = AT(run.grace_ns)},
    {.name = "set",
     .letter = 's',
     .kind = OPTION_SETTING,
     .argument = "SECTION.KEY=VALUE",
     .help = "any other setting of seqsync.conf(5), for every daemon; may be repeated"},
    {0},
};

static const struct option_entry bench_options[] = {
    {.name = "nodes",
     .letter = 'n',
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "start N private daemons to measure on (1; net: 2)",
     .offset = AT(bench.nodes),
     .least = 1,
     .most = GUARD_DAEMONS_MAX},
    {.name = "socket",
     .kind = OPTION_TEXT,
     .argument = "PATH",
     .help = "measure on the daemon with this worker socket; also SEQSYNC_SOCKET",
     .offset = AT(bench.socket),
     .complete = COMPLETE_FILE},
    {.name = "workers",
     .letter = 'w',
     .kind = OPTION_COUNT,
     .argument = "W",
     .help = "how many workers (2, at least one a private daemon)",
     .offset = AT(bench.workers),
     .least = 1,
     .most = SEQSYNC_RANKS_MAX},
    {.name = "from",
     .kind = OPTION_BYTES,
     .argument = "SIZE",
     .help = "the smallest size; each is four times the one before",
     .offset = AT(bench.from_bytes),
     .least = BENCH_BYTES_LEAST,
     .most = BENCH_BYTES_MOST},
    {.name = "to",
     .kind = OPTION_BYTES,
     .argument = "SIZE",
     .help = "the largest size",
     .offset = AT(bench.to_bytes),
     .least = BENCH_BYTES_LEAST,
     .most = BENCH_BYTES_MOST},
    {.name = "tokens",
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "of the sequence that attention is computed on (2048)",
     .offset = AT(bench.tokens),
     .least = 16,
     .most = 65536},
    {.name = "rounds",
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "samples of each figure, 1 to 100",
     .offset = AT(bench.rounds),
     .least = 1,
     .most = 100},
    {.name = "keep-logs",
     .kind = OPTION_TEXT,
     .argument = "DIR",
     .help = "leave the private daemons' logs and config files in DIR",
     .offset = AT(run.keep_logs),
     .complete = COMPLETE_DIRECTORY},
    {.name = "set",
     .letter = 's',
     .kind = OPTION_SETTING,
     .argument = "SECTION.KEY=VALUE",
     .help = "a setting of seqsync.conf(5), for every private daemon; may be repeated"},
    {0},
};

static const struct option_entry plan_options[] = {
    {.name = "batch",
     .letter = 'b',
     .kind = OPTION_TEXT,
     .argument = "FILE",
     .help = "the sequences, one JSON object a line; - is standard input",
     .offset = AT(plan.batch),
     .complete = COMPLETE_FILE},
    {.name = "ranks",
     .letter = 'r',
     .kind = OPTION_COUNT,
     .argument = "P",
     .help = "how many ranks",
     .offset = AT(plan.ranks),
     .least = 1,
     .most = SEQSYNC_RANKS_MAX},
    {.name = "nodes",
     .letter = 'n',
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "how many nodes they are on, in blocks (one for every 8 ranks)",
     .offset = AT(plan.nodes),
     .least = 1,
     .most = SEQSYNC_NODES_MAX},
    {.name = "mask",
     .letter = 'm',
     .kind = OPTION_TEXT,
     .argument = "M",
     .help = "of lines without one: full, causal, window:L[,R], prefix:N, blocks:N[,P], frames, "
             "spatial",
     .offset = AT(plan.mask)},
    {.name = "speeds",
     .kind = OPTION_TEXT,
     .argument = "LIST",
     .help = "how fast ranks are to each other, such as 1,0.6; in turn for all ranks",
     .offset = AT(plan.speeds)},
    {.name = "memory",
     .kind = OPTION_TEXT,
     .argument = "LIST",
     .help = "for K, V and their gradients, such as 8GiB,4GiB; in turn for all ranks",
     .offset = AT(plan.memory)},
    {.name = "model",
     .kind = OPTION_TEXT,
     .argument = "FILE",
     .help = "layers, heads, bandwidth and so on, as a JSON object",
     .offset = AT(plan.model),
     .complete = COMPLETE_FILE},
    {.name = "place",
     .kind = OPTION_TEXT,
     .argument = "HOW",
     .help = "auto, contiguous, zigzag, searched, whole or groups-of-4 (auto)",
     .offset = AT(plan.place),
     .complete = COMPLETE_WORDS,
     .words = "auto contiguous zigzag searched whole groups-of-4"},
    {.name = "split",
     .kind = OPTION_TEXT,
     .argument = "HOW",
     .help = "what ranks exchange for attention: auto, keys, heads or queries (auto)",
     .offset = AT(plan.split),
     .complete = COMPLETE_WORDS,
     .words = "auto keys heads queries"},
    {.name = "replicated",
     .kind = OPTION_FLAG,
     .help = "every rank holds all context tokens, not a part of them",
     .offset = AT(plan.replicated)},
    {.name = "refine",
     .kind = OPTION_FLAG,
     .help = "search for some hundred milliseconds instead of some",
     .offset = AT(plan.refine)},
    {.name = "image",
     .letter = 'i',
     .kind = OPTION_TEXT,
     .argument = "FILE",
     .help = "draw the mask, coloured by rank, to FILE.png or FILE.svg",
     .offset = AT(plan.image),
     .complete = COMPLETE_FILE},
    {0},
};

const struct command_entry command_table[] = {
    {.name = "run",
     .arguments = "[--] COMMAND [ARGUMENT ...]",
     .summary = "run a job on this machine with daemons of its own",
     .detail =
         "Starts private daemons and workers, shows the workers' output, and leaves nothing\n"
         "behind, however it ends. Each worker finds in its environment SEQSYNC_SOCKET,\n"
         "SEQSYNC_JOB, SEQSYNC_ADMIN, RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE,\n"
         "GROUP_RANK and, unless set already, MASTER_ADDR, MASTER_PORT, OMP_NUM_THREADS,\n"
         "OPENBLAS_NUM_THREADS=1 and PYTHONUNBUFFERED=1. The exit status is the\n"
         "first failing worker's: its own, or 128 + the number of the signal that ended it.\n",
     .options = run_options,
     .words_min = 1,
     .words_max = -1,
     .complete = COMPLETE_COMMAND,
     .run = run_run},
    {.name = "status",
     .summary = "one daemon's health, numbers and problems",
     .detail = "Exit status 0: healthy, 1: degraded, 2: critical.\n",
     .run = status_run},
    {.name = "nodes", .summary = "the nodes that this daemon knows", .run = nodes_run},
    {.name = "jobs", .summary = "the jobs that this daemon takes part in", .run = jobs_run},
    {.name = "shards",
     .arguments = "JOB",
     .summary = "who holds which tokens, computes what and waits how long",
     .options = shards_options,
     .words_min = 1,
     .words_max = 1,
     .complete = COMPLETE_JOB,
     .run = shards_run},
    {.name = "bench",
     .arguments = "net|reduce|exchange|attention",
     .summary = "measure sums, exchanges, links or attention",
     .detail =
         "Measures with workers of its own, as a job of its own: on the daemon of --socket, of\n"
         "SEQSYNC_SOCKET or of this machine, else on private ones that are gone afterwards.\n"
         "Started by a launcher (torchrun, srun, mpirun) on every node, the processes measure\n"
         "together, and rank 0 answers. Exit status 1: other bytes moved than planned.\n",
     .options = bench_options,
     .words_min = 1,
     .words_max = 1,
     .complete = COMPLETE_WORDS,
     .words = "net reduce exchange attention",
     .run = bench_run},
    {.name = "plan",
     .summary = "what the planner makes of a batch, without any daemon",
     .detail =
         "Each line of the batch is {\"tokens\":N} or "
         "{\"frames\":T,\"height\":H,\"width\":W,\"text\":L},\n"
         "with a \"mask\" and \"context\" tokens of its own if it likes. A mask may be a list of\n"
         "rectangles, [first query, end, first key, end]. The model has layers, heads, heads_kv,\n"
         "head_dim, element_bytes, token_work (query-key pairs that a token's work outside "
         "attention\n"
         "is worth), flops or pair_seconds, bandwidth, latency, and switches (how often a pass\n"
         "changes between spatial and temporal layers). For layers that see another mask, its\n"
         "masks are a list of {\"layers\":N, \"mask\":M}, and for nodes whose link is another, "
         "its\n"
         "links one of {\"nodes\":[A,B], \"bandwidth\":X, \"latency\":Y}. What is left out has a\n"
         "default, which seqctl(1) says.\n",
     .options = plan_options,
     .run = plan_run},
    {.name = "version", .summary = "versions of seqctl and of the daemon", .run = version_run},
    {.name = "completion",
     .arguments = "bash|zsh|fish",
     .summary = "print a completion script for a shell",
     .words_min = 1,
     .words_max = 1,
     .complete = COMPLETE_WORDS,
     .words = "bash zsh fish",
     .run = completion_run},
    {0},
};

const struct command_entry *command_find(const char *name)
{
    for (const struct command_entry *command = command_table; command->name; command++) {
        if (strcmp(command->name, name) == 0) {
            return command;
        }
    }
    return NULL;
}

static void help_options(FILE *out, const char *title, const struct option_entry *options)
{
    fprintf(out, "\n%s:\n", title);
    for (const struct option_entry *option = options; option->name; option++) {
        char text[80];
        char letter[8] = "    ";
        if (option->letter) {
            snprintf(letter, sizeof(letter), "-%c, ", option->letter);
        }
        snprintf(text, sizeof(text), "%s--%s%s%s", letter, option->name,
                 option->argument ? " " : "", option->argument ? option->argument : "");
        fprintf(out, "  %-30s %s\n", text, option->help);
    }
}

void command_help(FILE *out, const struct command_entry *command)
{
    if (command) {
        fprintf(out, "usage: seqctl %s [OPTION ...]%s%s\n%s.\n", command->name,
                command->arguments ? " " : "", command->arguments ? command->arguments : "",
                command->summary);
        if (command->detail) {
            fprintf(out, "\n%s", command->detail);
        }
        if (command->options) {
            help_options(out, "options", command->options);
        }
        help_options(out, "options of every command", command_global_options);
        return;
    }
    fprintf(out, "usage: seqctl [OPTION ...] COMMAND ...\n"
                 "Run sequence-parallel jobs and ask seqsync daemons about them.\n\ncommands:\n");
    for (const struct command_entry *entry = command_table; entry->name; entry++) {
        fprintf(out, "  %-12s %s\n", entry->name, entry->summary);
    }
    help_options(out, "options of every command", command_global_options);
    fprintf(out,
            "\nexit status: 0 ok, 1 degraded, 2 critical, 64 usage, 65 no such thing,\n"
            "  66 no such file, 69 daemon unreachable, 70 fault, 75 try again, 76 other version,\n"
            "  77 not permitted, 78 configuration. See seqctl(1).\n");
}
