"""Compares the daemon's sums of gradients with those of Gloo.

The parts node, link and memory run a DDP script under SEQSYNC_SPLIT=2, with either kind of sums.
Each figure is that of the daemon over that of Gloo. The runs alternate, and each counts with its
median step. A row has the median of the rounds, and their range over it.

The methods of the other parts are in links.py and held_out.py.
"""

import contextlib
import ctypes
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch
from comparison import hosts
from gradient_sums.held_out import errors, loss
from gradient_sums.links import codecs, distant, hsdp
from result_rows import (
    Target,
    TimeTarget,
    argument_parser,
    at_least,
    exact_row,
    finish,
    print_rows,
    ratio_row,
)

LENGTHS = {"split": 256, "short": 64}
TIME_TARGETS = {
    ("one node", "split"): TimeTarget(1.0, reached=0.99),
    ("one node", "short"): TimeTarget(1.0, reached=0.97),
    ("two hosts", "split"): TimeTarget(1.0, reached=1.014),
    ("two hosts", "short"): TimeTarget(1.0, reached=0.90),
}
STEPS = 7
DEADLINE_S = 1800
SAMPLE_S = 0.5
PR_SET_CHILD_SUBREAPER = 36
SETTINGS = {"the daemon": "1", "Gloo": "0"}
TORCHRUN = sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"
QUICKSTART = Path(__file__).parents[3] / "client/python/examples/stock_trainer.py"


def run(commands, who, variables, sample=lambda: None):
    """Runs the command of each host, and checks in the log that `who` has summed throughout."""
    variables = (
        os.environ | variables | {"SEQSYNC_SPLIT": "2", "SEQSYNC_DAEMON_SUMS": SETTINGS[who]}
    )
    deadline = time.monotonic() + DEADLINE_S
    with tempfile.TemporaryFile("w+") as log, contextlib.ExitStack() as stack:
        launchers = []
        for command in commands:
            launcher = subprocess.Popen(map(str, command), env=variables, stdout=log, stderr=log)
            launchers.append(stack.enter_context(launcher))
            stack.callback(launcher.terminate)
        while any(x.poll() is None for x in launchers) and time.monotonic() < deadline:
            sample()
            time.sleep(SAMPLE_S)
        log.seek(0)
        text = log.read()
        if any(x.poll() != 0 for x in launchers) or f"{who} sums" not in text or "has Gloo" in text:
            sys.exit(f"{text}\nthe script has failed, or {who} has not summed its gradients")


def train(launchers, interface, who):
    variables = {"GLOO_SOCKET_IFNAME": interface, "SEQSYNC_SPLIT_ABOVE": str(LENGTHS["short"])}
    with tempfile.NamedTemporaryFile() as file:
        script = Path(__file__).with_name("train.py"), file.name, STEPS, *LENGTHS.values()
        run([[*launcher, *script] for launcher in launchers], who, variables)
        return torch.load(file.name)


def compare(place, launchers, interface, rounds):
    runs = {who: [] for who in SETTINGS}
    for number in range(rounds):
        for who in sorted(SETTINGS, reverse=bool(number % 2)):
            runs[who].append(train(launchers, interface, who))
    ours, theirs = (each[0]["change"] for each in runs.values())
    difference = float((ours - theirs).norm() / theirs.norm())
    yield exact_row(f"{place}, difference of the weights' change", difference, "relative", 1e-4)
    for kind, tokens in LENGTHS.items():
        times = [[statistics.median(x[tokens]["seconds"]) for x in each] for each in runs.values()]
        yield compared(f"{place}, time of a {kind} step", times, "s", TIME_TARGETS[place, kind])
        if len(launchers) > 1:
            sizes = [[x[tokens]["bytes"] / 1e6 for x in each] for each in runs.values()]
            name = f"{place}, bytes on the link in a {kind} step"
            yield compared(name, sizes, "MB", Target(0.75, reached=0.67))


def compared(name, figures, unit, target):
    ours, theirs = map(statistics.median, figures)
    print(f"{name}: {ours:.4g} {unit} with the daemon, {theirs:.4g} {unit} with Gloo")
    return ratio_row(name, *figures, target)


def node(args):
    yield from compare("one node", [[*TORCHRUN, "--standalone"]], "lo", args.rounds)


def link(args):
    with hosts.Hosts(2, 10**9) as network:
        common = *TORCHRUN, "--nnodes=2", f"--master-addr={network.address(0)}"
        launchers = [
            ["ip", "netns", "exec", name, *common, f"--node-rank={number}"]
            for number, name in enumerate(network.names)
        ]
        yield from compare("two hosts", launchers, "eth0", args.rounds)


def peak_of_quickstart(who, tokens):
    """Returns the sum of the peak resident sizes of the launcher, the ranks and the daemon, in GiB.

    The kernel keeps these peaks, so none is missed. Shared memory counts in each process that maps
    it, which is to the daemon's disadvantage.
    """
    peaks = {}
    with tempfile.TemporaryDirectory() as folder:

        def sample():
            for process in psutil.Process().children(recursive=True):
                with contextlib.suppress(OSError):
                    status = Path(f"/proc/{process.pid}/status").read_text()
                    if found := re.search(r"VmHWM:\s*(\d+)", status):
                        peaks[process] = status.split()[1], int(found[1]) / 2**20

        script = QUICKSTART, "--steps=2", f"--tokens={tokens}", f"--out={folder}"
        run([[*TORCHRUN, "--standalone", *script]], who, {}, sample)
    print(f"with {who}:", ", ".join(f"{name} {size:.3f} GiB" for name, size in peaks.values()))
    if not any(name == "seqsyncd" for name, _ in peaks.values()):
        sys.exit("the run has not started a daemon of its own; stop the seqsyncd service")
    return sum(size for _, size in peaks.values())


def memory(args):
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # so that the daemon stays in sight
    peaks = [[peak_of_quickstart(who, args.tokens)] for who in SETTINGS]
    yield compared("peak memory of the quickstart", peaks, "GiB", 1.03)


def main():
    functions = node, link, distant, codecs, hsdp, loss, errors, memory
    parts = {part.__name__: part for part in functions}
    parser = argument_parser("gradient-sums", __doc__)
    parser.add_argument("--part", action="append", choices=parts)
    parser.add_argument("--rounds", type=at_least(1), default=3)
    parser.add_argument("--tokens", type=at_least(100), default=2560, help="of the quickstart")
    args = parser.parse_args()
    hosts.sweep()
    rows = []
    for name in args.part or parts:
        rows += print_rows(parts[name](args))
    return finish(rows, args.json, gpu="none")


if __name__ == "__main__":
    sys.exit(main())
