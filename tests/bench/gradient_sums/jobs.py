"""Training jobs on emulated hosts, which stay alive side by side and step only on request."""

import contextlib
import itertools
import select
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import torch
from gradient_sums.settings import check_log, plain_environment

DEADLINE_S = 600
SCRIPT = Path(__file__).with_name("step_on_request.py")
_ports = itertools.count(29500)  # inside network namespaces of our own


class Contender(NamedTuple):
    wrapper: str  # of step_on_request.py
    variables: dict[str, str]
    logs: str = ""  # a text that its log must have


class Step(NamedTuple):
    seconds: float  # of the slowest rank
    bytes: float  # that a host has sent on average, with headers


class Job:
    """Starts the ranks with the variables of torchrun. They end with `stack`."""

    def __init__(self, stack, network, ranks_per_host, contender, tokens):
        self._network = network
        self._contender = contender
        self._log = stack.enter_context(tempfile.NamedTemporaryFile("a"))
        self._change = stack.enter_context(tempfile.NamedTemporaryFile())
        self._ranks = []
        stack.callback(self._kill)
        size = network.count * ranks_per_host
        script = sys.executable, SCRIPT, self._change.name, contender.wrapper, str(tokens)
        variables = plain_environment() | contender.variables
        variables |= {"MASTER_ADDR": network.address(0), "MASTER_PORT": next(_ports)}
        variables |= {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": ranks_per_host}
        variables |= {"GLOO_SOCKET_IFNAME": "eth0"}
        for rank in range(size):
            host, local_rank = divmod(rank, ranks_per_host)
            variables |= {"RANK": rank, "GROUP_RANK": host, "LOCAL_RANK": local_rank}
            process = subprocess.Popen(
                ["ip", "netns", "exec", network.names[host], *script],
                env={name: str(value) for name, value in variables.items()},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
                bufsize=0,
            )
            self._ranks.append(process)

    def step(self):
        before = sum(self._network.sent_bytes())
        for rank in self._ranks:
            with contextlib.suppress(BrokenPipeError):  # Its missing answer is reported below.
                rank.stdin.write(b"\n")
        waiting, seconds = [rank.stdout for rank in self._ranks], []
        while waiting:
            ready = select.select(waiting, [], [], DEADLINE_S)[0]
            if not (line := ready and ready[0].readline()):
                self._fail("a rank has not finished its step")
            seconds.append(float(line))
            waiting.remove(ready[0])
        sent = sum(self._network.sent_bytes()) - before
        return Step(max(seconds), sent / self._network.count)

    def finish(self):
        """Ends the job, checks its log, and returns the change of rank 0's weights."""
        for rank in self._ranks:
            rank.stdin.close()
        if any(rank.wait(DEADLINE_S) for rank in self._ranks):
            self._fail("a rank has failed at its end")
        check_log(Path(self._log.name).read_text(), self._contender.logs)
        return torch.load(self._change.name)

    def _fail(self, reason):
        sys.exit(f"{Path(self._log.name).read_text()}\n{reason}")

    def _kill(self):
        for rank in self._ranks:
            with rank:
                rank.kill()
