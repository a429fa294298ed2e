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
import subprocess
import sys
import time
import traceback
import warnings

import mock_gpu
import pytest
from suite.server import Server
from support.processes import Place

from seqsync import SeqsyncWarning, _library, _session

# Neither a thread pool nor a CUDA context survives a fork.
os.environ.update(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
if "MOCK_GPU_BUILD" not in os.environ:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""

DEADLINE_SECONDS = 600
# What most ranks would import at its first use.
PRELOAD = [
    "seqsync.torch",
    "torch._dynamo",
    "torch.distributed.fsdp",
    "transformers.models.llama.modeling_llama",
    "transformers.models.auto.modeling_auto",
]
# Holds the daemons of `seqctl run` until the test closes the pipe.
HOLD = 'echo "$RANK $SEQSYNC_SOCKET"; cat "$0"'


def pytest_configure(config):
    config.addinivalue_line("markers", "xdist_group: run by one worker, if xdist is in use")


def _mark_named_case(item):
    """`@pytest.mark.cases(prerelease=["4"])` marks the test's case with that id."""
    for mark in item.iter_markers("cases"):
        for name, ids in mark.kwargs.items():
            if item.callspec.id in ids:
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


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups, and -m the markers
def pytest_collection_modifyitems(items):
    """Slow tests go first, so that xdist's workers end at about the same time. One worker runs all
    tests on mock GPUs, whose server is slow to start."""
    for item in items:
        if "gpus" in item.fixturenames:
            item.add_marker(pytest.mark.xdist_group("gpus"))
        _mark_named_case(item)
    items.sort(key=lambda item: not item.get_closest_marker("slow"))


def fork(stack, main, *arguments):
    """Runs `main(pipe, *arguments)` in a child that ends with `stack`. Returns the child and the
    pipe's reading end."""
    for name in PRELOAD:
        importlib.import_module(name)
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
    # seqsync prepares for compiled layers once a process has called torch.compile, as the parent
    # may have. A rank should not depend on the tests that ran before it.
    if dynamo := sys.modules.get("torch._dynamo.eval_frame"):
        dynamo.cached_backends.clear()
        sys.modules["torch._dynamo.utils"].counters.clear()  # tests count their own graphs
    _take_warnings_of_other_versions()
    try:
        outcome = True, function(*arguments)
    except BaseException as error:
        outcome = False, traceback.format_exc()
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


def run_ranks(folder, function, *arguments, nodes=1, workers=2, env=()):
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


@pytest.fixture
def ranks(tmp_path):
    """`ranks(function, *arguments, nodes=1, workers=2)` returns each rank's result, in order.

    Results are pickled and hold no tensors.
    """
    return functools.partial(run_ranks, tmp_path)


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
    function is pickled, and must make its patches itself.
    """
    from mock_gpu import build
    from suite import gpu_ranks

    devices = ",".join(map(str, range(mock_gpu.DEVICES)))
    variables = build.environment() | {"CUDA_VISIBLE_DEVICES": devices}
    with contextlib.closing(Server(gpu_ranks.prepare_to_fork, variables)) as server:
        yield functools.partial(server.call, gpu_ranks.run_on_gpus)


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
