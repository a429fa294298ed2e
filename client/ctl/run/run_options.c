/* The options and the help of `seqctl run`. */
#include "client/ctl/run/guard.h"
#include "client/ctl/run/run.h"

#include <seqsync/types.h>
#include <stddef.h>

#define AT(field) offsetof(struct ctl, field)

const struct option_entry run_options[] = {
    {.name = "nodes",
     .letter = 'n',
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "number of private daemons (default: 1)",
     .offset = AT(run.nodes),
     .least = 1,
     .most = GUARD_DAEMONS_MAX},
    {.name = "workers",
     .letter = 'w',
     .kind = OPTION_COUNT,
     .argument = "W",
     .help = "total number of workers (default: 1)",
     .offset = AT(run.workers),
     .least = 1,
     .most = SEQSYNC_RANKS_MAX},
    {.name = "job",
     .letter = 'j',
     .kind = OPTION_TEXT,
     .argument = "NAME",
     .help = "job name (default: base name of COMMAND)",
     .offset = AT(run.job)},
    {.name = "restart",
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "restart killed or crashed workers and daemons, N in all (default: 0)",
     .offset = AT(run.restarts),
     .most = 1000000},
    {.name = "prefix",
     .kind = OPTION_TEXT,
     .argument = "WHEN",
     .help = "rank prefix on each line: auto (default: if W > 1), always, never",
     .offset = AT(run.prefix_text),
     .complete = COMPLETE_WORDS,
     .words = "auto always never"},
    {.name = "keep-logs",
     .kind = OPTION_TEXT,
     .argument = "DIR",
     .help = "save the daemons' logs and configuration files in DIR",
     .offset = AT(run.keep_logs),
     .complete = COMPLETE_DIRECTORY},
    {.name = "log-level",
     .kind = OPTION_TEXT,
     .argument = "LEVEL",
     .help = "daemon log level: error, warning, notice, info (default) or debug",
     .offset = AT(run.log_level),
     .complete = COMPLETE_WORDS,
     .words = "error warning notice info debug"},
    {.name = "join-timeout",
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "time allowed for all workers to join, unless the job sets it (default: 60s)",
     .offset = AT(run.join_timeout_ns)},
    {.name = "step-timeout",
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "time allowed for one step, unless the job sets it (default: 5min)",
     .offset = AT(run.step_timeout_ns)},
    {.name = "peer-silence",
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "time until a silent daemon counts as failed (default: 3s)",
     .offset = AT(run.peer_silence_ns)},
    {.name = "grace",
     .kind = OPTION_DURATION,
     .argument = "DURATION",
     .help = "time for workers to exit after a failure or Ctrl-C (default: 10s)",
     .offset = AT(run.grace_ns)},
    {.name = "set",
     .letter = 's',
     .kind = OPTION_SETTING,
     .argument = "SECTION.KEY=VALUE",
     .help = "set a seqsync.conf(5) key on all daemons; may be repeated"},
    {0},
};

const char run_detail[] =
    "Starts the daemons and workers, prints the workers' output, and cleans up when the job\n"
    "ends. Ranks are assigned to the daemons in consecutive blocks.\n"
    "\n"
    "Each worker gets RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, GROUP_RANK,\n"
    "SEQSYNC_SOCKET, SEQSYNC_JOB and SEQSYNC_ADMIN. Unless already set, it also gets\n"
    "MASTER_ADDR, MASTER_PORT, OMP_NUM_THREADS, OPENBLAS_NUM_THREADS=1 and\n"
    "PYTHONUNBUFFERED=1.\n"
    "\n"
    "With --restart, an elastic job gets its dead worker or daemon back and goes on. Of any\n"
    "other job, all workers start again. A worker that exits with an error is not restarted.\n"
    "\n"
    "The exit status is that of the first worker that failed, or 128 + its signal number.\n";
