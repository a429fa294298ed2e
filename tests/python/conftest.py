"""Runs a function on every rank of a job with real daemons.

Ranks are forked from pytest, which has imported PyTorch and the test modules once.
"""

import contextlib
import functools
import gc
import importlib
import itertools
import multiprocessing
import multiprocessing.connection
import os
import shlex
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
from pathlib import Path

import mock_gpu
import pytest
import real_gpu
from suite import script_server, warm
from suite.outcomes import Outcome
from suite.server import Server
from support.processes import TORCHRUN, Place, line

from seqsync import SeqsyncWarning, _library, _session

USERS_ENVIRONMENT = dict(os.environ)
# Neither a thread pool nor a CUDA context survives a fork.
os.environ.update(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
if "MOCK_GPU_BUILD" not in os.environ:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""

DEADLINE_SECONDS = 600
GPU_ROUTE = {"SEQSYNC_TURNS_TRANSPORT": "device"}
# Holds the daemons of `seqctl run` until the test closes the pipe.
HOLD = 'echo "$RANK $SEQSYNC_SOCKET"; cat "$0"'


def pytest_addoption(parser):
    group = parser.getgroup("real GPUs")
    group.addoption("--real-gpus", action="store_true", help="run the tests for GPUs on real ones")
    group.addoption("--gpu-minutes", type=float, default=8, help="after which no test starts (8)")
    group.addoption("--gpu-report", type=Path, default=Path("out/gpu-report.json"), metavar="FILE")


def pytest_configure(config):
    config.addinivalue_line("markers", "xdist_group: run by one worker, if xdist is in use")
    if config.getoption("--real-gpus"):
        importlib.import_module("real_gpu.plugin").configure(config, USERS_ENVIRONMENT)


def pytest_ignore_collect(collection_path, config):
    is_for_real_gpus = collection_path == Path(real_gpu.__file__).parent
    return (is_for_real_gpus and not config.getoption("--real-gpus")) or None


def _mark_named_case(item):
    """`@pytest.mark.cases(prerelease=["4"])` marks the test's case with that id, and
    `cases(in_ci=["2"])` marks all others `prerelease`."""
    for mark in item.iter_markers("cases"):
        for name, ids in mark.kwargs.items():
            is_named = item.callspec.id in ids
            if name == "in_ci" and not is_named:
                item.add_marker("prerelease")
            elif name != "in_ci" and is_named:
                item.add_marker(name)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name):
    """Refuses an id in `mark.cases` that no case has, since a renamed case would change its set."""
    items = yield
    if isinstance(items, list) and items:  # all cases of one function, before any selection
        marks = items[0].iter_markers("cases")
        named = {each for mark in marks for ids in mark.kwargs.values() for each in ids}
        if named and (stale := named - {item.callspec.id for item in items}):
            raise pytest.UsageError(f"{name} has no case with the id {sorted(stale)}")
    return items


def _uses_gpus(item):
    """A test of a script for one GPU has a parameter `machine` in place of the fixture."""
    machine = item.callspec.params.get("machine") if hasattr(item, "callspec") else None
    return "gpus" in item.fixturenames or getattr(machine, "has_gpus", False)


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups, and -m the markers
def pytest_collection_modifyitems(items):
    """Slow tests go first, so that xdist's workers end at about the same time. One worker runs all
    tests on mock GPUs, and one all forked scripts, since their servers are slow to start."""
    for item in items:
        if _uses_gpus(item):
            item.add_marker("gpu")
        if "gpus" in item.fixturenames and not real_gpu.found():
            item.add_marker(pytest.mark.xdist_group("gpus"))
        if "forked_python" in item.fixturenames:
            item.add_marker(pytest.mark.xdist_group("scripts"))
        _mark_named_case(item)
    items.sort(key=lambda item: not item.get_closest_marker("slow"))


def fork(stack, main, *arguments):
    """Runs `main(pipe, *arguments)` in a child that ends with `stack`. Returns the child and the
    pipe's reading end."""
    warm.in_parent()
    processes = multiprocessing.get_context("fork")
    ours, theirs = processes.Pipe(duplex=False)
    child = processes.Process(target=main, args=(theirs, *arguments))
    gc.freeze()  # or the child's collector would copy every page
    child.start()
    gc.unfreeze()
    stack.callback(child.join)
    stack.callback(child.kill)
    theirs.close()
    return child, stack.enter_context(ours)


def _take_warnings_of_other_versions():
    """They come once, and tests that allow no warning are not about them."""
    from seqsync.integrations import versions
    from seqsync.torch._internals import compat, private_names

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", SeqsyncWarning)
        private_names.RETAIN_GRAPH.check()
        for library in filter(versions.is_untested, versions.FRAMEWORKS.keys() & sys.modules):
            versions.check(library)
        for library in filter(compat.is_supported, sys.modules.keys() & {"torch", "diffusers"}):
            compat.check_version(library)


def _rank_main(pipe, environment, function, arguments):
    os.environ.update(environment)
    warm.in_child()
    # seqsync prepares for compiled layers once a process has called torch.compile, as the parent
    # may have. A rank should not depend on the tests that ran before it.
    if dynamo := sys.modules.get("torch._dynamo.eval_frame"):
        dynamo.cached_backends.clear()
        sys.modules["torch._dynamo.utils"].counters.clear()  # tests count their own graphs
    _take_warnings_of_other_versions()
    try:
        outcome = Outcome(function(*arguments))
    except pytest.skip.Exception as skip:
        pipe.send(Outcome(skip=skip.msg))  # before another rank can report the loss of this one
        return
    except BaseException as error:
        outcome = Outcome(failure=traceback.format_exc())
        for session in list(_session._open):
            session.abort(error)
    for session in list(_session._open):
        session.finish()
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


def run_ranks(folder, function, *arguments, nodes=1, workers=2, env=(), seconds=None):
    with (
        _daemons(nodes, workers, folder / "hold") as sockets,
        contextlib.ExitStack() as stack,
    ):
        pipes = []
        for rank, socket in enumerate(sockets):
            environment = dict(env, SEQSYNC_SOCKET=socket, SEQSYNC_JOB="test")
            environment.update(RANK=str(rank), WORLD_SIZE=str(workers))
            environment.update(TEST_NODE=str([*dict.fromkeys(sockets)].index(socket)))
            pipes.append(fork(stack, _rank_main, environment, function, arguments)[1])
        deadline, values = time.monotonic() + (seconds or DEADLINE_SECONDS), {}
        while waiting := [pipe for pipe in pipes if pipe not in values]:
            ready = multiprocessing.connection.wait(waiting, deadline - time.monotonic())
            assert ready, f"ranks {[pipes.index(pipe) for pipe in waiting]} did not finish"
            try:
                outcome = ready[0].recv()
            except EOFError:
                outcome = Outcome(failure="the process died")
            values[ready[0]] = outcome.unwrap(f"rank {pipes.index(ready[0])}: ")
        return [values[pipe] for pipe in pipes]


@pytest.fixture
def ranks(request, tmp_path):
    """`ranks(function, *arguments, nodes=1, workers=2)` returns each rank's result, in order.

    Results are pickled and hold no tensors. Turns take the route of a job with a GPU for each rank,
    unless the test is marked `daemon_route`.
    """
    route = {} if request.node.get_closest_marker("daemon_route") else GPU_ROUTE

    def run(function, *arguments, env=(), **options):
        return run_ranks(tmp_path, function, *arguments, env=route | dict(env), **options)

    return run


def _join_with_gloo(folder):
    from support.gpus import set_launcher_variables
    from support.groups import gloo

    os.environ["LOCAL_RANK"] = os.environ["RANK"]
    set_launcher_variables()
    gloo(folder)


@pytest.fixture
def launch(ranks, tmp_path, monkeypatch):
    """`launch(function, *arguments, workers=2)` runs it on ranks that have a Gloo group."""
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    importlib.import_module("accelerate.accelerator")

    def main(function, *arguments):
        _join_with_gloo(tmp_path)
        return function(*arguments)

    return functools.partial(ranks, main)


@pytest.fixture
def launch_with_line(ranks, tmp_path):
    """Calls `function(folder, added_line)` on `workers` ranks, and returns rank 0's result.

    Without a `cp_size`, the added line does nothing.
    """
    import seqsync.torch

    importlib.import_module("transformers.trainer")
    numbers = itertools.count()

    def main(function, folder, cp_size):
        if os.environ["WORLD_SIZE"] == "1":
            del os.environ["RANK"], os.environ["WORLD_SIZE"]
        else:
            os.environ["TORCHELASTIC_RUN_ID"] = "test"  # or Lightning would start processes
            _join_with_gloo(folder)
        added = functools.partial(seqsync.torch.parallelize, cp_size=cp_size)
        return function(folder, added if cp_size else lambda *_, **__: None)

    def run(function, workers, cp_size=0):
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        return ranks(main, function, folder, cp_size, workers=workers)[0]

    return run


@pytest.fixture
def with_deepspeed(monkeypatch):
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    importlib.import_module("torch._inductor.compile_fx")  # as `deepspeed.initialize` would
    operators = importlib.import_module("deepspeed.ops").__compatible_ops__
    monkeypatch.setitem(operators, "deepspeed_shm_comm", False)  # it takes minutes to compile


@pytest.fixture(scope="session")
def gpus():
    """Like `ranks`, with a mock GPU for each rank; see `suite.gpu_ranks.run_on_gpus`.

    The ranks are forked from another process, since the mock must be loaded before PyTorch. So the
    function is pickled, and must make its patches itself. With `--real-gpus`, they get real GPUs.
    """
    from mock_gpu import build
    from suite import gpu_ranks

    if real_gpu.found():
        run, variables = gpu_ranks.run_on_real_gpus, {}
    else:
        devices = ",".join(map(str, range(mock_gpu.DEVICES)))
        run = gpu_ranks.run_on_gpus
        variables = build.environment() | {"CUDA_VISIBLE_DEVICES": devices}
    with contextlib.closing(Server(gpu_ranks.prepare_to_fork, variables)) as server:
        yield functools.partial(server.call, run)


@pytest.fixture(scope="session")
def forked_python():
    """A program that runs a script as `python` does, in a fork that has imported PyTorch.

    With it as PYTHON_EXEC, torchrun forks its ranks too. See `suite/script_server.py`.
    """
    with tempfile.TemporaryDirectory(prefix="scripts-") as folder:
        server = [script_server.__file__, f"{folder}/socket"]
        program = Path(folder, "python")
        program.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-S", *server])} "$@"\n')
        program.chmod(0o755)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, *server], **pipes) as process:
            assert line(process) == "ready"
            yield str(program)


@pytest.fixture
def torchrun(place, forked_python):
    """`torchrun(script, **variables)` starts the launcher and two ranks, all of them forked."""
    command = forked_python, *TORCHRUN[1:], "--standalone", "--nproc-per-node=2"
    return functools.partial(place.start, *command, PYTHON_EXEC=forked_python)


@pytest.fixture(scope="session", autouse=True)
def _autograd_without_threads():
    """The first backward pass starts a thread for each GPU, and after a `FakeTensorMode` there is
    one. No forked rank could then run a backward pass."""
    if "MOCK_GPU_BUILD" not in os.environ and (torch := sys.modules.get("torch")):
        torch.ones((), requires_grad=True).backward()


def _is_pytorch_patched():
    autograd = sys.modules.get("torch.autograd")
    return "seqsync" in str(autograd and getattr(autograd.Function.apply, "__module__", ""))


@pytest.fixture(autouse=True)
def _leaves_pytorch_unpatched():
    """Ranks inherit the patches of pytest's process, so a later test would fail now and then."""
    was_patched = _is_pytorch_patched()
    yield
    if _is_pytorch_patched() and not was_patched:
        pytest.fail("seqsync has patched PyTorch in pytest's process; run this code with `ranks`")


@pytest.fixture
def place():
    place = Place()
    yield place
    place.close()
