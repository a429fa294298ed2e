"""Runs a function on every rank of a job with real daemons."""

import contextlib
import multiprocessing
import multiprocessing.connection
import os
import subprocess
import time
import traceback

import pytest

from seqsync import _library

DEADLINE_SECONDS = 600
# Ranks are forked from a process that has imported these once, which saves seconds for each.
PRELOAD = [
    "seqsync.torch",
    "torch.distributed.fsdp",
    "transformers.models.llama.modeling_llama",
    "transformers.models.auto.modeling_auto",
    "diffusers.models.transformers.transformer_wan",
    "pytest",
]
# Holds the daemons of `seqctl run` until the test closes the pipe.
HOLD = 'echo "$RANK $SEQSYNC_SOCKET"; cat "$0"'


def _rank_main(environment, pipe, function, arguments):
    os.environ.update(environment)
    import torch

    from seqsync import _session

    torch.set_num_threads(1)
    try:
        outcome = True, function(*arguments)
    except BaseException as error:
        outcome = False, traceback.format_exc()
        for session in list(_session._open):
            session.abort(error)
    for session in list(_session._open):
        session.close()
    pipe.send(outcome)


@contextlib.contextmanager
def _daemons(nodes, workers, fifo, *options):
    """The socket of each rank."""
    os.mkfifo(fifo)
    command = [_library.NATIVE / "bin" / "seqctl", "run", "-n", str(nodes), "-w", str(workers)]
    command += [*options, "--prefix", "never", "--", "sh", "-c", HOLD, fifo]
    with open(fifo, "r+b", buffering=0) as hold:
        run = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        try:
            sockets = dict(run.stdout.readline().split() for _ in range(workers))
            yield [sockets[str(rank)] for rank in range(workers)]
        finally:
            run.terminate()
            hold.close()
            run.communicate(timeout=DEADLINE_SECONDS)
            os.unlink(fifo)


@pytest.fixture
def ranks(tmp_path):
    """`ranks(function, *arguments, nodes=1, workers=2)` returns each rank's result, in order.

    `function` is at the top level of a test module. Results are pickled and hold no tensors.
    """
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(PRELOAD)

    def run(function, *arguments, nodes=1, workers=2, env=()):
        with (
            _daemons(nodes, workers, tmp_path / "hold") as sockets,
            contextlib.ExitStack() as stack,
        ):
            pipes = []
            for rank, socket in enumerate(sockets):
                environment = dict(env, SEQSYNC_SOCKET=socket, SEQSYNC_JOB="test")
                environment.update(RANK=str(rank), WORLD_SIZE=str(workers))
                ours, theirs = processes.Pipe(duplex=False)
                child = processes.Process(
                    target=_rank_main, args=(environment, theirs, function, arguments)
                )
                child.start()
                stack.callback(child.join)
                stack.callback(child.kill)
                theirs.close()
                pipes.append(ours)
            deadline, outcomes = time.monotonic() + DEADLINE_SECONDS, {}
            while waiting := [pipe for pipe in pipes if pipe not in outcomes]:
                ready = multiprocessing.connection.wait(waiting, deadline - time.monotonic())
                assert ready, f"ranks {[pipes.index(pipe) for pipe in waiting]} did not finish"
                try:
                    outcomes[ready[0]] = ready[0].recv()
                except EOFError:
                    outcomes[ready[0]] = False, "the process died"
                succeeded, value = outcomes[ready[0]]
                if not succeeded:
                    pytest.fail(f"rank {pipes.index(ready[0])}: {value}", pytrace=False)
            return [outcomes[pipe][1] for pipe in pipes]

    return run
