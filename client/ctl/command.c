#include "client/ctl/command.h"

#include "client/ctl/bench/bench.h"
#include "client/ctl/common/show.h"
#include "client/ctl/doctor/doctor.h"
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
     .help = "daemon to query: /PATH, ipc:// or tcp:// (env: SEQSYNC_ADMIN)",
     .offset = AT(admin),
     .complete = COMPLETE_FILE},
    {.name = "timeout",
     .letter = 't',
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "how long to wait for the daemon's reply (default: 5s)",
     .offset = AT(timeout_ns)},
    {.name = "format",
     .letter = 'o',
     .kind = OPTION_TEXT,
     .argument = "FORMAT",
     .help = "output format: table (default), wide, json, csv or name",
     .offset = AT(format_text),
     .complete = COMPLETE_WORDS,
     .words = "table wide json csv name"},
    {.name = "json",
     .kind = OPTION_FLAG,
     .help = "print results and errors as JSON on standard output",
     .offset = AT(json)},
    {.name = "no-headers",
     .kind = OPTION_FLAG,
     .help = "omit table headers",
     .offset = AT(no_headers)},
    {.name = "quiet",
     .letter = 'q',
     .kind = OPTION_FLAG,
     .help = "print no results; only set the exit status",
     .offset = AT(quiet)},
    {.name = "help",
     .letter = 'h',
     .kind = OPTION_FLAG,
     .help = "print general help, or help for a command",
     .offset = AT(help)},
    {.name = "version",
     .kind = OPTION_FLAG,
     .help = "same as the version command",
     .offset = AT(version)},
    {0},
};

#define WATCH_OPTION                                                                               \
    {                                                                                              \
        .name = "watch", .kind = OPTION_FLAG,                                                      \
        .help = "repeat every second until interrupted; JSON is one line each time",               \
        .offset = AT(watch)                                                                        \
    }

static const struct option_entry watch_options[] = {WATCH_OPTION, {0}};

static const struct option_entry status_options[] = {
    WATCH_OPTION,
    {.name = "local",
     .kind = OPTION_FLAG,
     .help = "exit with 0 if this daemon answers, whatever its peers and jobs do",
     .offset = AT(local)},
    {0},
};

static const struct option_entry shards_options[] = {
    WATCH_OPTION,
    {.name = "heat",
     .kind = OPTION_FLAG,
     .help = "add a heat map of attention work by query rank and K/V rank",
     .offset = AT(heat)},
    {0},
};

static const struct option_entry cluster_options[] = {
    {.name = "key",
     .kind = OPTION_TEXT,
     .argument = "KEY",
     .help = "the new node's public key, from seqsyncd --pubkey",
     .offset = AT(key)},
    {.name = "force",
     .kind = OPTION_FLAG,
     .help = "end jobs that are not elastic instead of waiting for them",
     .offset = AT(force)},
    {0},
};

static const struct option_entry bench_options[] = {
    {.name = "nodes",
     .letter = 'n',
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "start N private daemons (default: 1; net: 2)",
     .offset = AT(bench.nodes),
     .least = 1,
     .most = GUARD_DAEMONS_MAX},
    {.name = "socket",
     .kind = OPTION_TEXT,
     .argument = "PATH",
     .help = "worker socket of a running daemon (env: SEQSYNC_SOCKET)",
     .offset = AT(bench.socket),
     .complete = COMPLETE_FILE},
    {.name = "workers",
     .letter = 'w',
     .kind = OPTION_COUNT,
     .argument = "W",
     .help = "number of workers (default: 2, or one per private daemon if more)",
     .offset = AT(bench.workers),
     .least = 1,
     .most = SEQSYNC_RANKS_MAX},
    {.name = "from",
     .kind = OPTION_BYTES,
     .argument = "SIZE",
     .help = "smallest size (default: reduce 4KiB, exchange 256KiB)",
     .offset = AT(bench.from_bytes),
     .least = BENCH_BYTES_LEAST,
     .most = BENCH_BYTES_MOST},
    {.name = "to",
     .kind = OPTION_BYTES,
     .argument = "SIZE",
     .help = "largest size (default: reduce 256MiB, exchange 64MiB, net 32MiB)",
     .offset = AT(bench.to_bytes),
     .least = BENCH_BYTES_LEAST,
     .most = BENCH_BYTES_MOST},
    {.name = "tokens",
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "sequence length for attention (default: 2048)",
     .offset = AT(bench.tokens),
     .least = 16,
     .most = 65536},
    {.name = "rounds",
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "samples per result, 1 to 100 (default: 11; net, attention: 5)",
     .offset = AT(bench.rounds),
     .least = 1,
     .most = 100},
    {.name = "keep-logs",
     .kind = OPTION_TEXT,
     .argument = "DIR",
     .help = "save the private daemons' logs and configuration files in DIR",
     .offset = AT(run.keep_logs),
     .complete = COMPLETE_DIRECTORY},
    {.name = "set",
     .letter = 's',
     .kind = OPTION_SETTING,
     .argument = "SECTION.KEY=VALUE",
     .help = "set a seqsync.conf(5) key on all private daemons; may be repeated"},
    {0},
};

const struct command_entry command_table[] = {
    {.name = "run",
     .arguments = "[--] COMMAND [ARGUMENT ...]",
     .summary = "Launch a job on this machine with private daemons",
     .detail = run_detail,
     .options = run_options,
     .words_min = 1,
     .words_max = -1,
     .complete = COMPLETE_COMMAND,
     .run = run_run},
    {.name = "status",
     .summary = "Show the health and counters of one daemon",
     .detail = "The \"conductor\" is the coordinator node.\n"
               "A \"forming\" job is waiting for its ranks to join.\n"
               "Exit status: 0 healthy, 1 degraded, 2 critical.\n",
     .options = status_options,
     .finds_daemon = true,
     .run = status_run},
    {.name = "nodes",
     .summary = "List the nodes of the cluster",
     .finds_daemon = true,
     .run = nodes_run},
    {.name = "cluster",
     .arguments = "members | add NAME[=HOST[:PORT]] | remove NAME",
     .summary = "List, add or remove the members of the cluster",
     .detail = "add and remove need [cluster] etcd. Every daemon restarts with the new list, and "
               "elastic\n"
               "jobs continue. The command names the other jobs and waits until they have ended.\n"
               "\n"
               "  seqctl cluster add node-d=10.0.0.4 --key \"$(seqsyncd --pubkey node-d.node)\"\n",
     .options = cluster_options,
     .words_min = 1,
     .words_max = 2,
     .complete = COMPLETE_WORDS,
     .words = "members add remove",
     .run = members_run},
    {.name = "jobs",
     .summary = "List the jobs of the cluster",
     .detail = "Users outside the admin group see their own jobs.\n",
     .options = watch_options,
     .asks_all = true,
     .run = jobs_run},
    {.name = "cancel",
     .arguments = "JOB",
     .summary = "End a job on all nodes",
     .detail =
         "JOB is its name, or Slurm's job ID if only one job matches.\n"
         "Its workers get the error JOB_FAILED from their current or next call; no process is\n"
         "killed. Users outside the admin group can cancel their own jobs.\n",
     .words_min = 1,
     .words_max = 1,
     .complete = COMPLETE_JOB,
     .asks_all = true,
     .run = cancel_run},
    {.name = "shards",
     .arguments = "JOB",
     .summary = "Show each rank's tokens, work, traffic and wait times",
     .detail = "JOB is its name, or Slurm's job ID if only one job matches.\n",
     .options = shards_options,
     .words_min = 1,
     .words_max = 1,
     .complete = COMPLETE_JOB,
     .asks_all = true,
     .run = shards_run},
    {.name = "doctor",
     .arguments = "[CONFIG]",
     .summary = "Check this node's set-up and suggest a remedy for each finding",
     .detail =
         "Checks the configuration, keys, versions, BLAS kernels, ports to every peer, memory\n"
         "limits and the daemon's PID namespace. CONFIG is the configuration file to check\n"
         "(default: that of the running daemon, or else seqsyncd's default file).\n"
         "Exit status: 0 all checks passed, 1 warnings or checks that could not run, 2 critical.\n",
     .words_max = 1,
     .complete = COMPLETE_FILE,
     .finds_daemon = true,
     .run = doctor_run},
    {.name = "metrics",
     .summary = "Print one daemon's metrics in Prometheus' text format",
     .finds_daemon = true,
     .run = metrics_run},
    {.name = "bench",
     .arguments = "net|reduce|exchange|attention",
     .summary = "Benchmark the network, all-reduce, K/V exchange or attention",
     .detail =
         "Runs as a separate job on the daemon given by --socket or SEQSYNC_SOCKET, or on the\n"
         "system daemon. With --nodes, or if there is no such daemon, it starts private daemons.\n"
         "Sizes grow by a factor of four from --from to --to.\n"
         "\n"
         "To benchmark a cluster, start seqctl on every node with torchrun, srun or mpirun.\n"
         "Only rank 0 prints the results.\n"
         "\n"
         "The exit status is 1 if the bytes transferred differ from the plan.\n",
     .options = bench_options,
     .words_min = 1,
     .words_max = 1,
     .complete = COMPLETE_WORDS,
     .words = "net reduce exchange attention",
     .run = bench_run},
    {.name = "plan",
     .summary = "Plan a batch offline and predict its cost",
     .detail = plan_detail,
     .options = plan_options,
     .run = plan_run},
    {.name = "version",
     .summary = "Print the versions of seqctl and of the daemon",
     .run = version_run},
    {.name = "completion",
     .arguments = "bash|zsh|fish",
     .summary = "Print a shell completion script",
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
        help_options(out, "global options", command_global_options);
        return;
    }
    fprintf(out, "usage: seqctl [OPTION ...] COMMAND ...\n"
                 "Launch, inspect, plan and benchmark sequence-parallel jobs.\n\ncommands:\n");
    for (const struct command_entry *entry = command_table; entry->name; entry++) {
        fprintf(out, "  %-12s %s\n", entry->name, entry->summary);
    }
    help_options(out, "global options", command_global_options);
    fprintf(
        out,
        "\nexit status:\n"
        "  0 success, 1 degraded, 2 critical, 64 invalid command line, 65 not found or invalid\n"
        "  input, 66 unreadable file, 69 daemon unreachable, 70 internal error, 71 resource\n"
        "  unavailable, 73 or 74 cannot write, 75 temporary failure, 76 protocol mismatch,\n"
        "  77 permission denied, 78 invalid configuration\n"
        "\n"
        "See seqctl(1).\n");
}
