"""Compares seqsync with Open MPI, Gloo and the limits of the machine.

tests/bench/compare installs and builds what this needs, starts it, and describes its usage.
"""

import argparse
import os
import platform
import signal
import subprocess
import sys

import contenders
import hosts
import measure
import plots
import result_rows
import rows
import scenes
import summary


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tests/bench/compare")
    parser.add_argument("--json", metavar="FILE", help="write machine, rows and samples there")
    parser.add_argument("--plots", metavar="FOLDER", help="write the PNG plots there")
    parser.add_argument("--quick", action="store_true", help="fewer sizes and rounds")
    parser.add_argument(
        "--only",
        metavar="SCENE",
        action="append",
        default=[],
        help="scenes whose names begin so; may be repeated",
    )
    parser.add_argument("--build", required=True, help=argparse.SUPPRESS)
    parser.add_argument("--python", required=True, help=argparse.SUPPRESS)
    for option in ("--libcrypto", "--tls-python", "--baseline"):
        parser.add_argument(option, help=argparse.SUPPRESS)
    return parser.parse_args()


def first_line(*words):
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    return (
        (done.stdout or done.stderr).splitlines()[0].strip() if done.stdout or done.stderr else ""
    )


def processor():
    with open("/proc/cpuinfo") as file:
        for text in file:
            if text.startswith("model name"):
                return text.split(":", 1)[1].strip()
    return platform.machine()


def describe_machine(arguments):
    top = os.path.dirname(os.path.abspath(__file__))
    return {
        "cpu": processor(),
        "cores": os.cpu_count(),
        "kernel": platform.release(),
        "compiler": first_line("cc", "--version"),
        "openmpi": first_line("mpirun", "--version"),
        "gloo": contenders.torch_version(arguments.python),
        "iperf3": first_line("iperf3", "--version"),
        "tcp": f"{hosts.CONGESTION_CONTROL}, {hosts.SYSCTL}",
        "commit": first_line("git", "-C", top, "rev-parse", "--short", "HEAD"),
        "quick": arguments.quick,
    }


def on_terminate(number, _frame):
    """As Ctrl-C: what was started is ended on the way out. A second one changes nothing."""
    signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def main():
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, on_terminate)
    signal.signal(signal.SIGINT, on_terminate)
    signal.signal(signal.SIGHUP, on_terminate)
    hosts.sweep()
    measure.sweep()
    table = rows.Rows()
    comparison = scenes.Comparison(arguments, table)
    names = [name for name, _ in comparison.scenes()]
    for prefix in arguments.only:
        if not any(name.startswith(prefix) for name in names):
            print(
                f"error: no scene starts with {prefix}\n  scenes: {' '.join(names)}",
                file=sys.stderr,
            )
            return 64
    machine = describe_machine(arguments)
    for key, value in machine.items():
        print(f"{key:<10} {value}")
    machine["busy_with_others"] = round(comparison.others_busy, 3)
    print(f"{'others':<10} {100 * comparison.others_busy:.0f} % of the processors\n\n{rows.HEADER}")
    interrupted = False
    try:
        comparison.run(
            arguments.only, lambda text: print(f"-- {text}", file=sys.stderr, flush=True)
        )
    except KeyboardInterrupt:
        interrupted = True
    if arguments.json:
        table.write(arguments.json, machine, comparison.samples)
    if arguments.plots:
        plots.draw(arguments.plots, machine, comparison.samples)
    for text in summary.lines(table.rows):
        print(text)
    targets = [row for row in table.rows if row["target"] is not None]
    met = [row for row in targets if row["ok"]]
    print(f"\n{len(met)} of {len(targets)} targets are met; not met:")
    for row in table.failed():
        print("  " + rows.line(row, why=False))
    regressed = result_rows.regressions(table.rows)
    print(f"\n{len(regressed)} rows have regressed or were not measured")
    for row in regressed:
        print("  " + rows.line(row, why=False))
    if interrupted:
        return 128 + signal.SIGINT
    return result_rows.exit_status(table.rows)


sys.exit(main())
