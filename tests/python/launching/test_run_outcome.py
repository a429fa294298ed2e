"""Both launchers of elastic jobs: when a run succeeds, and which exceptions it survives."""

import contextlib
import os
import signal
import sys
import textwrap

import pytest
from support.processes import DEADLINE, SEQCTL, finish, line, network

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

steps = seqsync.torch.Elastic(context).steps(8, in_function)  # lives until Python ends
for step, _ in steps:
    if in_body(step) == "stop":
        break
after_loop()
say("finished with step", step, "on", seqsync.torch.world_size())
"""
BOTH = ["seqsync-run", "seqctl"]
both_launchers = pytest.mark.parametrize("launcher", BOTH)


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


@contextlib.contextmanager
def two_nodes(place, *words):
    with network(1) as (_, hosts):
        command = *hosts[0], sys.executable, "-m", "seqsync.run", "--nnodes=2", "--node-rank"
        yield [place.start(*command, node, *words) for node in range(2)]


def failure(run):
    errors = run.communicate(timeout=DEADLINE)[1].decode()
    assert run.returncode > 0, errors
    return errors


@pytest.mark.prerelease
@pytest.mark.parametrize("launcher, restarts", [("seqsync-run", 1), ("seqctl", 0)])
def test_a_worker_that_exits_early_does_not_finish_the_run(place, launcher, restarts):
    functions = """
        def in_function(step):
            if (RANK, step) == (1, 2):
                sys.exit(0)
            if step == 5:
                signal.raise_signal(signal.SIGKILL)
    """
    assert "by signal 9" in failure(train(place, launcher, functions, restarts))


@pytest.mark.prerelease
@both_launchers
def test_a_run_fails_if_all_its_workers_are_preempted(place, launcher):
    functions = """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        def in_body(step):
            if step == [5, 2][RANK]:
                signal.raise_signal(signal.SIGTERM)
    """
    finish(train(place, launcher, functions), 143)


@pytest.mark.prerelease
@both_launchers
def test_early_stopping_after_a_preemption_is_a_success(place, launcher):
    functions = """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        def in_body(step):
            if (RANK, step) == (0, 2):
                signal.raise_signal(signal.SIGTERM)
            return "stop" if step == 5 else None
    """
    output, errors = finish(train(place, launcher, functions))
    assert "finished with step 5 on 1" in output and "Traceback" not in errors


@pytest.mark.prerelease
@pytest.mark.parametrize("launcher, where", [("seqsync-run", "in_body"), ("seqctl", "after_loop")])
def test_a_run_fails_if_rank_0_dies_while_it_saves(place, launcher, where):
    functions = f"""
        def {where}(*_):
            if RANK == 0:
                (HERE / "go").read_text()  # or rank 1 might repeat the step, as the new rank 0
                signal.raise_signal(signal.SIGKILL)
            (HERE / "go").write_text("")
            return "stop"
    """
    os.mkfifo(place.folder / "go")
    assert "by signal 9" in failure(train(place, launcher, functions))


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2-seqsync-run"])
@both_launchers
@pytest.mark.parametrize("restarts", [0, 2])
def test_a_killed_worker_fails_a_run_without_a_job(place, launcher, restarts):
    script = "RANK and signal.raise_signal(signal.SIGKILL)"
    finish(start(place, launcher, script, restarts=restarts), 137)


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "victim, steps",
    [("os.getpid()", 0), ("os.getppid()", 0), ("os.getpid()", 8)],
    ids=["worker", "launcher", "rank-0-of-elastic-job"],
)
def test_node_0_fails_if_work_is_lost_on_another_node(place, victim, steps):
    script = place.script(f"""
        from seqsync._launching.progress import WorkerPhase, Reporter
        if RANK == 0:
            Reporter(RANK).report({steps}, WorkerPhase.IDLE)
            say("done")
        else:
            sys.stdin.readline()
            os.kill({victim}, signal.SIGKILL)
    """)
    with two_nodes(place, script) as (first, second):
        assert line(first) == "done"
        finish(second, 137 if victim == "os.getpid()" else -signal.SIGKILL)
        assert "the job has not finished" in failure(first)


KILLED_LOADER = """
    batches = iter(torch.utils.data.DataLoader(range(100), num_workers=1))
    def in_body(step):
        if (RANK, step) == (1, 2) and first_time():
            os.kill(batches._workers[0].pid, signal.SIGKILL)
            os.waitid(os.P_PID, batches._workers[0].pid, os.WEXITED | os.WNOWAIT)
            list(batches)
"""
BROKEN_GPU = """
    def in_function(step):
        if (RANK, step) == (1, 2) and first_time():
            signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
            signal.alarm(3)  # a second exception, while this rank waits for others to raise
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
"""


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "launcher, fault", [(BOTH[0], KILLED_LOADER), (BOTH[1], BROKEN_GPU)], ids=["loader", "gpu"]
)
def test_a_worker_that_raises_alone_is_restarted(place, launcher, fault):
    output, errors = finish(train(place, launcher, fault, restarts=3, min_ranks=2))
    assert output.count("finished with step 7 on 2") == 2
    assert "RuntimeError: " in errors and errors.count("restarting it") == 1


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "launcher, condition, exception",
    [
        ("seqsync-run", "True", "KeyError"),
        ("seqctl", "RANK", "KeyboardInterrupt"),
        ("seqsync-run", "RANK", "seqsync.Error"),
    ],
)
def test_other_exceptions_end_the_job(place, launcher, condition, exception):
    functions = f"""
        def in_function(step):
            if step == 2 and {condition}:
                raise {exception}("the cause")
    """
    errors = failure(train(place, launcher, functions, restarts=3))
    assert "the cause" in errors and "restarting" not in errors and "regrouping" not in errors


@pytest.mark.prerelease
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


@pytest.mark.prerelease
@both_launchers
def test_an_exception_after_the_end_of_the_job_restarts_nothing(place, launcher):
    script = """
        session = Session("a", min_ranks=1)
        with session.progress.loop(8):
            try:
                session.register(())
                if RANK == 0:
                    session.abort(seqsync.Error("the cause"))
                    signal.pause()
                total(session)
            except seqsync.Error as error:
                raise ValueError("the step has failed") from error
    """
    errors = failure(start(place, launcher, script, restarts=1))
    assert "the cause" in errors and "restarting" not in errors


@pytest.mark.prerelease
def test_a_worker_whose_handler_raises_during_a_wait_is_restarted(place):
    script = """
        if (HERE / "once").exists():
            (HERE / "go").write_text("")
            sys.exit()
        session = Session("a", min_ranks=1)
        session.register(())
        with session.progress.loop(8):
            if RANK == 1:
                (HERE / "once").touch()
                signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
                signal.alarm(1)
                total(session)
            (HERE / "go").read_text()
            session.progress.report(8, seqsync._launching.progress.WorkerPhase.SAVING)
    """
    os.mkfifo(place.folder / "go")
    errors = finish(start(place, "seqsync-run", script, restarts=1))[1]
    assert "after an exception; restarting it" in errors


@pytest.mark.prerelease
@both_launchers
@pytest.mark.parametrize("cause, status", [("SystemExit", 0), ("RuntimeError", 1)])
def test_a_preempted_worker_may_raise_and_may_be_the_last_to_exit(place, launcher, cause, status):
    script = f"""
        import select
        signal.signal(signal.SIGTERM, lambda *_: None)
        session = Session("a", min_ranks=1)
        session.register(())
        other = os.pidfd_open(total(session, os.getpid()) - os.getpid())
        with session.progress.loop(8):
            try:
                total(session)
                if RANK == 1:
                    signal.raise_signal(signal.SIGTERM)
                    session.abort({cause}())
                    select.select([other], [], [])
                    sys.exit({status})
                total(session)
            except seqsync.Error:
                assert session.lost
                session.progress.report(8, seqsync._launching.progress.WorkerPhase.SAVING)
    """
    finish(start(place, launcher, script))


@pytest.mark.prerelease
def test_a_restarted_worker_does_not_wait_for_a_job_that_another_node_has_ended(place):
    script = place.script("""
        session = Session("a", min_ranks=1)
        try:
            session.register(())
            if RANK == 0:
                signal.raise_signal(signal.SIGKILL)
            total(session)
        finally:
            os._exit(3)
    """)
    with two_nodes(place, "--max-restarts=1", script) as (first, second):
        finish(second, 3)
        assert "ending rank 0, which came too late" in failure(first)


@pytest.mark.prerelease
def test_a_short_training_may_follow_a_long_one(place):
    script = place.script(BEFORE + LOOP.replace("steps(8,", "steps(int(sys.argv[2]),"))
    stages = f"{sys.executable} {script} 1 8 && {sys.executable} {script} 1 2"
    run = place.start(sys.executable, "-m", "seqsync.run", "--no-python", "sh", "-c", stages)
    assert finish(run)[0] == "finished with step 7 on 1\nfinished with step 1 on 1\n"


@pytest.mark.prerelease
def test_a_node_that_returns_does_not_hide_its_lost_steps(place):
    script = place.script("""
        from seqsync._launching.progress import WorkerPhase, Reporter
        if RANK == 0:
            Reporter(RANK).report(2, WorkerPhase.SAVING)
            sys.stdin.readline()
        elif not (HERE / "once").exists():
            (HERE / "once").touch()
            Reporter(RANK).report(5, WorkerPhase.COMPUTING)
            signal.raise_signal(signal.SIGKILL)
    """)
    with two_nodes(place, script) as (first, second):
        finish(second, 137)
        place.start(*second.args).communicate(timeout=DEADLINE)
        assert "the job has not finished" in failure(first)


@pytest.mark.prerelease
@both_launchers
def test_a_full_disk_does_not_end_the_training(place, launcher):
    script = """
        import resource
        from seqsync._launching.progress import WorkerPhase, Reporter
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
        reporter = Reporter(RANK)
        for step in range(3):
            reporter.report(step, WorkerPhase.COMPUTING)
    """
    assert finish(start(place, launcher, script))[1].count("cannot report its steps") == 2
