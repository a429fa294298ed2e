"""`seqsync-run`: elastic jobs on several hosts without a service."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.elastic_runs import RUN, WORKER, expect
from support.processes import DEADLINE, SEQCTL, finish, line, network, until

EXAMPLE = Path(__file__).parents[3] / "client" / "python" / "examples" / "elastic.py"


def launch(place, hosts, node, *command, workers=1):
    options = f"--nnodes {len(hosts)} --node-rank {node} --nproc-per-node {workers}"
    options += " --master-addr 10.77.0.1 --max-restarts 3"
    return place.start(*hosts[node], *RUN, *options.split(), *command)


def kill_host(place, host):
    """As a power failure, apart from the connections that are reset."""
    net = os.readlink(f"/proc/{host[-1]}/ns/net")
    pids = [pid for pid in place.processes() if os.readlink(f"/proc/{pid}/ns/net") == net]
    conf = next(x for x in place.tmp.glob("*/conf") if "name = node-2" in x.read_text())
    for number in signal.SIGSTOP, signal.SIGKILL:  # None gets to react.
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    shutil.rmtree(conf.parent)


@pytest.mark.prerelease
@pytest.mark.slow
def test_only_the_process_that_died_is_restarted(place):
    script = place.script(WORKER)
    with network(2) as (_, hosts):
        first, second = (launch(place, hosts, node, script, workers=1 + node) for node in (0, 1))
        expect(first, "ranks 3")
        pids = [(place.folder / f"pid{rank}").read_text() for rank in range(3)]
        for number in signal.SIGKILL, signal.SIGTERM:
            os.kill(int((place.folder / "pid1").read_text()), number)
            until(lambda: (place.folder / "pid1").read_text() not in ("", *pids), "a replacement")
            pids.append((place.folder / "pid1").read_text())
            until(lambda: present(place) == 3, "its return")
        conf = next(x for x in place.tmp.glob("*/conf") if "name = node-1" in x.read_text())
        (daemon,) = place.processes(str(conf))
        os.kill(daemon, signal.SIGKILL)
        until(lambda: {*place.processes(str(conf))} - {daemon}, "a new daemon")
        until(lambda: present(place) == 3, "the return of its ranks")
        (place.folder / "end").touch()
        notes = finish(second)[1]
        assert finish(first)[1].count("seqsync-run") == 0
    assert [(place.folder / f"pid{rank}").read_text() for rank in (0, 2)] == [pids[0], pids[2]]
    assert "rank 1 was killed by signal 9; restarting it (1 of 3)" in notes
    assert "rank 1 has exited with status 143; restarting it (2 of 3)" in notes
    assert "the daemon has died; restarting it (3 of 3)" in notes


def present(place):
    """The ranks of the running job, as the newest daemon knows them."""
    jobs = json.loads(place.start(SEQCTL, "jobs", "--json").communicate(timeout=DEADLINE)[0])
    return sum(job["present_ranks"] for job in jobs.get("jobs", []) if job["state"] == "running")


@pytest.mark.prerelease
@pytest.mark.slow
def test_the_example_survives_the_death_and_return_of_a_node(place):
    """The job needs all its ranks, and both runs plan for one link speed, so the bits stay."""
    command = EXAMPLE, "--steps", 30, "--tokens", 256, "--min-ranks", 3, "--bandwidth", 1e8
    place.environment["OMP_NUM_THREADS"] = "1"
    run = [SEQCTL, "run", "-q", "-n", 3, "-w", 3, "--prefix", "never", "--", sys.executable]
    undisturbed = finish(place.start(*run, *command))[0].splitlines()
    with network(3) as (_, hosts):
        nodes = [launch(place, hosts, node, *command) for node in range(3)]
        lines = [line(nodes[0]) for _ in range(3)]
        kill_host(place, hosts[2])
        nodes[2].wait()
        nodes[2] = launch(place, hosts, 2, *command)
        outputs = [finish(node) for node in nodes]
    assert lines + outputs[0][0].splitlines() == undisturbed and len(undisturbed) == 30
    assert "a node has returned" in outputs[0][1] and "regrouping at step" in outputs[0][1]


@pytest.mark.prerelease
def test_a_worker_that_is_restarted_too_late_is_ended(place):
    script = place.script("""
        session = Session("a", min_ranks=1)
        session.register(())
        total(session)
        if RANK == 1:
            os.kill(os.getpid(), signal.SIGKILL)
    """)
    errors = finish(place.start(*RUN, "--nproc-per-node=2", "--max-restarts=1", script))[1]
    assert "ending rank 1, which came too late" in errors


@pytest.mark.prerelease
def test_a_signal_to_all_processes_is_not_repeated(place):
    script = place.script("""
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        try:
            say("ready")
            signal.pause()
        finally:
            threading.Event().wait(1.5)
            say("saved")
    """)
    run = place.start(*RUN, script)
    expect(run, "ready")
    for pid in place.processes():
        os.kill(pid, signal.SIGTERM)
    assert finish(run, 143) == ("saved\n", "")


@pytest.mark.prerelease
def test_a_killed_worker_fails_a_run_that_is_not_elastic(place):
    script = place.script("""
        session = Session("a")
        total(session)
        if RANK == 0:
            sys.stdin.readline()
            os.kill(os.getpid(), signal.SIGKILL)
        say("done")
    """)
    run = place.start(*RUN, "--nproc-per-node=2", "--max-restarts=1", script)
    expect(run, "done")  # Rank 1 has passed its last collective, so it succeeds.
    errors = finish(run, 137)[1]
    assert "rank 0 was killed by signal 9, and the job is not elastic" in errors


@pytest.mark.prerelease
def test_a_preempted_run_is_no_success(place):
    script = place.script('Session("a", min_ranks=1); sys.exit(143)')
    assert "no restart is left" in finish(place.start(*RUN, "--max-restarts=1", script), 143)[1]


def test_an_error_ends_the_run_with_its_status(place):
    script = place.script("""
        session = Session("a", min_ranks=1)
        session.register(())
        total(session, 1 // RANK)
    """)
    errors = finish(place.start(*RUN, "--nproc_per_node=2", "--max-restarts=3", script), 1)[1]
    assert "rank 0: ZeroDivisionError" in errors and "restarting" not in errors


def test_a_signal_reaches_the_workers_and_none_outlives_the_launcher(place):
    script = place.script(WORKER)
    for number, status in (signal.SIGTERM, 143), (signal.SIGKILL, -9):
        run = place.start(*RUN, "--nproc-per-node=2", "--max-restarts=3", script)
        expect(run, "ranks 2")
        run.send_signal(number)
        assert "restarting" not in finish(run, status)[1]
        place.wait_for_end()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--nnodes 1:3 x.py", "--nnodes is 1:3; it must be one number"),
        ("--nnodes 2 --node-rank 2 x.py", "it must be 0 to 1"),
        ("--nnodes 2 --rdzv-backend=c10d x.py", "--rdzv-backend is c10d; it must be static"),
        ("--nnodes 2 --standalone x.py", "it must be 1 with --standalone"),
        ("--rdzv-endpoint a:b x.py", "it must be HOST or HOST:PORT"),
        ("--tee=3 x.py", "unrecognized arguments: --tee"),
        ("x.py", "cannot find x.py"),
    ],
)
def test_bad_options_are_refused(place, words, message):
    assert message in finish(place.start(*RUN, *words.split()), 2)[1]


def test_the_variables_of_torchrun_are_defaults_for_the_flags(place):
    show = "sh", "-c", "echo $WORLD_SIZE $MASTER_ADDR:$MASTER_PORT"
    variables = {"PET_NNODES": "1:1", "PET_NPROC_PER_NODE": 2, "PET_NO_PYTHON": 1}
    variables |= {"PET_MASTER_ADDR": "localhost", "PET_MASTER_PORT": 9}
    assert finish(place.start(*RUN, *show, **variables))[0] == 2 * "2 localhost:9\n"
    flags = "--nproc-per-node=1", "--rdzv-endpoint=[::1]:7"
    assert finish(place.start(*RUN, *flags, *show, **variables))[0] == "1 ::1:7\n"
    assert "PET_NNODES is 1:4;" in finish(place.start(*RUN, "x.py", PET_NNODES="1:4"), 2)[1]


@pytest.mark.prerelease
@pytest.mark.oldest
def test_other_variables_of_torchrun_are_refused_unless_they_change_nothing(place):
    command = *RUN, "--no-python", "true"
    assert "PET_TEE is 3; seqsync-run lacks" in finish(place.start(*command, PET_TEE=3), 2)[1]
    finish(place.start(*command, PET_TEE=0, PET_RUN_PATH=0, PET_SCANS="/data"))


@pytest.mark.prerelease
@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="systemd-tmpfiles is missing")
@pytest.mark.parametrize(
    "launcher",
    [RUN, [SEQCTL, "run", "-q", "--", sys.executable], [sys.executable]],
    ids=["seqsync-run", "seqctl", "python"],
)
def test_a_cleaner_leaves_the_files_of_a_run(place, launcher):
    script = place.script("""
        session = Session("a")
        say("ready")
        (HERE / "go").read_text()
    """)
    os.mkfifo(place.folder / "go")
    run = place.start(*launcher, script)
    expect(run, "ready")
    files = set(place.tmp.rglob("*"))
    (place.tmp / "old").touch()
    rule = f"d {place.tmp} - - - 0\n"  # An age of 0 removes all that is not protected.
    subprocess.run(["systemd-tmpfiles", "--clean", "-"], input=rule.encode(), check=True)
    assert files and set(place.tmp.rglob("*")) == files
    (place.folder / "go").write_text("")
    finish(run)


@pytest.mark.prerelease
def test_the_shutdown_timeout_of_torchrun_is_obeyed(place):
    command = *RUN, "--no-python", "sh", "-c", "trap '' TERM; echo ready; read line; echo alive"
    run = place.start(*command, TORCH_ELASTIC_SHUTDOWN_TIMEOUT=0)
    expect(run, "ready")
    run.terminate()
    run.wait(20)  # a deadline below the default of 30 s
    assert finish(run, 143)[0] == ""


@pytest.mark.prerelease
def test_flags_for_the_master_replace_the_rendezvous_of_the_variables(place):
    show = "--no-python", "sh", "-c", "echo $MASTER_ADDR:$MASTER_PORT"
    flags = "--master-addr=localhost", "--master-port=9"
    for variables in {"PET_RDZV_ENDPOINT": "127.0.0.2:7"}, {"PET_STANDALONE": 1}:
        assert finish(place.start(*RUN, *flags, *show, **variables))[0] == "localhost:9\n"
    run = place.start(*RUN, *flags, "--nnodes=2", "x.py", PET_RDZV_BACKEND="c10d")
    assert "cannot find x.py" in finish(run, 2)[1]  # which is the last check
