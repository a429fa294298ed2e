"""Both launchers of elastic jobs: when a run succeeds, and which exceptions it survives."""

import sys
import textwrap

import pytest
from full_size import at_full_size
from launch_support import DEADLINE, SEQCTL, Place, finish

# A test defines any of `in_function`, `in_body` and `after_loop`.
BEFORE = """
import torch, seqsync.torch

def in_function(step): pass
def in_body(step): pass
def after_loop(): pass

def first_time():
    is_first = not (HERE / "once").exists()
    (HERE / "once").touch()
    return is_first
"""
LOOP = """
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
context = seqsync.torch.Context(model, min_ranks=int(sys.argv[1]))

for step, _ in seqsync.torch.Elastic(context).steps(8, in_function):
    if in_body(step) == "stop":
        break
after_loop()
say("finished with step", step, "on", seqsync.torch.world_size())
"""
BOTH = ["seqsync-run", "seqctl"]
both_launchers = pytest.mark.parametrize("launcher", BOTH)
# For what the worker decides, which does not depend on its launcher.
one_launcher = pytest.mark.parametrize("launcher", [BOTH[0], at_full_size(BOTH[1])])


@pytest.fixture
def place():
    place = Place()
    yield place
    place.close()


def start(place, launcher, script, *arguments, restarts=0):
    if launcher == "seqctl":
        command = SEQCTL, "run", "-w", 2, "--restart", restarts, "--", sys.executable
    else:
        flags = "--nproc-per-node", 2, "--max-restarts", restarts
        command = sys.executable, "-m", "seqsync.run", *flags
    return place.start(*command, place.script(script), *arguments)


def train(place, launcher, functions, restarts=0, min_ranks=1):
    script = BEFORE + textwrap.dedent(functions) + LOOP
    return start(place, launcher, script, min_ranks, restarts=restarts)


def failure(run):
    errors = run.communicate(timeout=DEADLINE)[1].decode()
    assert run.returncode > 0, errors
    return errors


@pytest.mark.thorough
@both_launchers
@pytest.mark.parametrize("restarts", [0, at_full_size(1)])
def test_a_worker_that_exits_early_does_not_finish_the_run(place, launcher, restarts):
    functions = """
        def in_function(step):
            if (RANK, step) == (1, 2):
                sys.exit(0)
            if step == 5:
                signal.raise_signal(signal.SIGKILL)
    """
    assert "by signal 9" in failure(train(place, launcher, functions, restarts))


@pytest.mark.thorough
@both_launchers
def test_a_run_fails_if_all_its_workers_are_preempted(place, launcher):
    functions = """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        def in_body(step):
            if step == [5, 2][RANK]:
                signal.raise_signal(signal.SIGTERM)
    """
    finish(train(place, launcher, functions), 143)


@pytest.mark.thorough
@both_launchers
def test_early_stopping_after_a_preemption_is_a_success(place, launcher):
    functions = """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        def in_body(step):
            if (RANK, step) == (0, 2):
                signal.raise_signal(signal.SIGTERM)
            return "stop" if step == 5 else None
    """
    assert "finished with step 5 on 1" in finish(train(place, launcher, functions))[0]


@pytest.mark.thorough
@both_launchers
def test_a_run_fails_if_rank_0_dies_while_it_saves(place, launcher):
    functions = """
        def after_loop():
            if RANK == 0:
                signal.raise_signal(signal.SIGKILL)
    """
    assert "by signal 9" in failure(train(place, launcher, functions))


@both_launchers
def test_a_killed_worker_fails_a_run_without_a_job(place, launcher):
    finish(start(place, launcher, "RANK and signal.raise_signal(signal.SIGKILL)"), 137)


KILLED_LOADER = """
    batches = iter(torch.utils.data.DataLoader(range(100), num_workers=1))
    def in_body(step):
        if (RANK, step) == (1, 2) and first_time():
            os.kill(batches._workers[0].pid, signal.SIGKILL)
            list(batches)
"""
BROKEN_GPU = """
    def in_function(step):
        if (RANK, step) == (1, 2) and first_time():
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
"""


@pytest.mark.thorough
@pytest.mark.parametrize(
    "launcher, fault", [(BOTH[0], KILLED_LOADER), (BOTH[1], BROKEN_GPU)], ids=["loader", "gpu"]
)
def test_a_worker_that_raises_alone_is_restarted(place, launcher, fault):
    output, errors = finish(train(place, launcher, fault, restarts=3, min_ranks=2))
    assert output.count("finished with step 7 on 2") == 2
    assert "RuntimeError: " in errors and errors.count("restarting it") == 1


@pytest.mark.thorough
@one_launcher
@pytest.mark.parametrize(
    "condition, exception",
    [("True", "KeyError"), at_full_size("RANK", "KeyboardInterrupt"), ("RANK", "seqsync.Error")],
)
def test_other_exceptions_end_the_job(place, launcher, condition, exception):
    functions = f"""
        def in_function(step):
            if step == 2 and {condition}:
                raise {exception}("the cause")
    """
    errors = failure(train(place, launcher, functions, restarts=3))
    assert "the cause" in errors and "restarting" not in errors and "regrouping" not in errors


@pytest.mark.thorough
@both_launchers
def test_an_exception_ends_the_job_once_no_restart_is_left(place, launcher):
    functions = """
        def in_function(step):
            if (RANK, step) == (1, 2):
                if first_time():
                    signal.raise_signal(signal.SIGKILL)
                raise ValueError("the cause")
    """
    errors = finish(train(place, launcher, functions, restarts=1, min_ranks=2), 1)[1]
    assert "Error: rank 1: ValueError: the cause" in errors
