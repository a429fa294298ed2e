"""Launching by python, torchrun, plain variables and seqctl run, on one node and on several."""

import json
import os
import select
import signal
import socket
import sys
from pathlib import Path

import pytest
from support.processes import DEADLINE, SEQCTL, TORCHRUN, finish, line, network, until

from seqsync._launching.rendezvous import _join_timeout
from seqsync._library import NATIVE


@pytest.fixture
def hosts():
    with network(2) as (_, hosts):
        yield hosts


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def on_hosts(place, hosts, body, variables):
    script = place.script(body)
    return [
        place.start(
            *hosts[rank], sys.executable, script, RANK=rank, WORLD_SIZE=2, **variables[rank]
        )
        for rank in range(2)
    ]


HOLD = """
    session = Session("a", store=Files())
    say(large_total(session))
    sys.stdin.read()
    say(large_total(session))
"""


def test_two_plain_runs_have_a_daemon_each(place):
    runs = [place.python(HOLD + "    assert 'torch' not in sys.modules") for _ in range(2)]
    assert [line(run) for run in runs] == ["1", "1"]
    assert len(place.processes("seqsyncd")) == 2
    for conf in place.tmp.glob("*/conf"):
        assert "join = 1800s\nstep = 1800s" in conf.read_text()
    for run in runs:
        assert finish(run) == ("1\n", "")
    assert not list(place.tmp.iterdir())


@pytest.mark.parametrize("batch", [{}, {"SLURM_JOB_ID": 5, "SLURM_PROCID": 0, "SLURM_NTASKS": 4}])
def test_two_plain_runs_share_a_running_daemon(place, batch):
    notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notify.bind(str(place.folder / "notify"))
    notify.settimeout(60)
    (place.folder / "conf").touch()
    daemon = place.start(
        *[NATIVE / "bin" / "seqsyncd", "--config", "conf", "--exit-with-fd", 0],
        SEQSYNC_NODE_RUNTIME_DIR=place.folder,
        NOTIFY_SOCKET=place.folder / "notify",
    )
    with notify:
        notify.recv(100)
    path = place.folder / "seqsync.sock"
    runs = [place.python(HOLD, SEQSYNC_SOCKET=path, **batch) for _ in range(2)]
    assert [line(run) for run in runs] == ["1", "1"]
    assert place.processes("seqsyncd") == [daemon.pid]
    for process in *runs, daemon:
        finish(process)


def test_seqctl_run_sets_variables_that_are_unset(place):
    show = ["-q", "-w", 2, "--", "sh", "-c", "echo $OMP_NUM_THREADS $MASTER_ADDR $MASTER_PORT"]
    lines = finish(place.start(SEQCTL, "run", *show))[0].splitlines()
    ((threads, address, port),) = {tuple(text.split()[2:]) for text in lines}
    assert int(threads) == max(1, len(os.sched_getaffinity(0)) // 2)
    assert address == "127.0.0.1" and 0 < int(port) < 65536
    run = place.start(SEQCTL, "run", *show, OMP_NUM_THREADS=7, MASTER_ADDR="m", MASTER_PORT=9)
    assert finish(run)[0].count("] 7 m 9\n") == 2


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"RANK": 0, "WORLD_SIZE": 2}, "2 ranks need MASTER_ADDR"),
        ({"RANK": 2, "WORLD_SIZE": 2}, "RANK and WORLD_SIZE do not fit"),
        ({"SEQSYNC_SOCKET": "missing.sock"}, "cannot connect to the daemon at missing.sock"),
        ({"SEQSYNC_ARENA_LIMIT": "much"}, "SEQSYNC_ARENA_LIMIT"),
    ],
)
def test_what_is_missing_is_named(place, variables, message):
    error = finish(place.python("Session('a')", **variables), 1)[1]
    assert message in error.partition("seqsync.errors.Error: ")[2]


def test_later_sessions_keep_explicit_ranks(place):
    script = """
        Session("a", rank=1 - RANK, world_size=2, store=Files()).close()
        say(Session("b").rank)
    """
    assert [finish(process)[0] for process in place.ranks(script, [0, 0])] == ["1\n", "0\n"]


def test_the_rendezvous_names_the_missing_ranks(place):
    run = place.python("Session('a', rank=0, world_size=3, store=Files(), timeout=0.2)")
    assert "waited 0.2 s for ranks [1, 2]" in finish(run, 1)[1]


@pytest.mark.prerelease
def test_a_daemon_that_cannot_start_fails_every_rank(place):
    script = """
        if RANK == 1:
            os.environ["SEQSYNC_PORT"] = "many"
        Session("a", store=Files())
    """
    for process in place.ranks(script, [0, 1, 1]):
        daemon = f"daemon of rank 1 on {socket.gethostname()}"
        assert f"{daemon} cannot start: SEQSYNC_PORT is 'many'" in finish(process, 1)[1]


@pytest.mark.prerelease
def test_daemons_outlive_the_ranks_that_started_them(place):
    script = """
        session = Session("a", store=Files())
        total(session)
        if RANK in (0, 1):
            session.close()
            os._exit(0)
        sys.stdin.readline()
        group = _c.Group((ctypes.c_int32 * 2)(2, 3), 2)
        for _ in range(3):
            session.call("barrier_among", session, ctypes.byref(group))
            threading.Event().wait(0.5)  # Supervisors look at their daemons once per second.
    """
    ranks = place.ranks(script, [0, 1, 1, 2])
    assert ranks[0].wait(60) == ranks[1].wait(60) == 0
    for process in ranks[2:]:
        process.stdin.write(b"\n")
    for process in reversed(ranks):
        assert finish(process) == ("", "")


@pytest.mark.prerelease
@pytest.mark.parametrize("victims", [[0], [1], [2], [0, 1, 2]])
def test_nothing_is_left_after_sigkill_of_workers(place, victims):
    ranks = place.ranks(HOLD, [0, 0, 1])
    assert [line(process) for process in ranks] == ["3"] * 3
    assert len(place.processes("seqsyncd")) == 2
    for rank in victims:
        ranks[rank].kill()
        ranks[rank].wait()
    for process in ranks:
        process.stdin.close()
    for rank, process in enumerate(ranks):
        process.wait(60)
        assert rank in victims or f"rank {victims[0]} on node" in process.stderr.read().decode()


def test_the_next_run_removes_what_a_sigkill_of_all_processes_has_left(place):
    killed = place.python(HOLD)
    line(killed)
    (abandoned,) = place.tmp.glob("seqsync-*")
    victims = place.processes()
    living = place.python(HOLD)
    line(living)
    ends = [open(os.pidfd_open(pid)) for pid in victims]  # noqa: SIM115
    for number in signal.SIGSTOP, signal.SIGKILL:
        for pid in victims:
            os.kill(pid, number)
    for end in ends:
        with end:
            assert select.select([end], [], [], DEADLINE)[0]
    (other := place.tmp / "seqsync-my-files").mkdir()
    before = set(place.tmp.glob("seqsync-*"))

    finish(place.python(HOLD))
    assert before - set(place.tmp.glob("seqsync-*")) == {abandoned}
    other.rmdir()
    finish(living)


@pytest.mark.prerelease
@pytest.mark.parametrize("name", ["seqsyncd", "_launching/supervisor.py"])
def test_nothing_is_left_after_sigkill_of_the_daemon_or_its_supervisor(place, name):
    run = place.python(HOLD)
    line(run)
    os.kill(*place.processes(name), signal.SIGKILL)
    place.wait_for_end("seqsyncd")
    assert "seqsync.errors.Error" in finish(run, 1)[1]


@pytest.mark.prerelease
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_daemons_outlive_a_signal_to_all_processes(place, number):
    script = f"""
        signal.signal({int(number)}, lambda *_: None)
        session = Session("a", store=Files())
        say(total(session))
        sys.stdin.readline()
        threading.Event().wait(0.3)  # in which a daemon would end
        say(large_total(session))
    """
    ranks = place.ranks(script, [0, 1])
    assert [line(process) for process in ranks] == ["2", "2"]
    for pid in place.processes():
        os.kill(pid, number)
    for process in ranks:
        process.stdin.write(b"\n")
    assert [finish(process) for process in ranks] == [("2\n", "")] * 2


@pytest.mark.prerelease
def test_seqctl_finds_private_daemons_and_their_log_survives_a_failure(place):
    ranks = place.ranks(HOLD, [0, 1], SEQSYNC_PORT="tcp://10.96.0.7:7400", SEQSYNC_LANES_COUNT=1)
    assert [line(process) for process in ranks] == ["2", "2"]
    assert finish(place.start(SEQCTL, "jobs"))[0].count("running") == 1
    assert "the newest of 2 private daemons" in finish(place.start(SEQCTL, "nodes"))[1]
    doctor = place.start(SEQCTL, "doctor", "--json")
    findings = json.loads(doctor.communicate(timeout=60)[0])["findings"]
    results = {finding["check"]: finding["result"] for finding in findings}
    assert results["config"] == results["keys"] == results["control-ports"] == "ok"
    ranks[1].kill()
    ranks[1].wait()
    finish(ranks[0], 1)
    place.wait_for_end()
    assert ["rank 1 on node-1" in log.read_text() for log in place.tmp.glob("*.log")] == [True] * 2


@pytest.mark.prerelease
@pytest.mark.parametrize(("shared", "job"), [(0, ""), (0, "named"), (1, "named")])
def test_a_node_without_its_service_is_named(place, shared, job):
    (place.folder / "conf").touch()
    command = NATIVE / "bin" / "seqsyncd", "--config", "conf", "--exit-with-fd", 0
    daemon = place.start(*command, SEQSYNC_NODE_RUNTIME_DIR=place.folder)
    until((place.folder / "seqsync.sock").exists, "the daemon")
    script = f"""
        if RANK == {shared}:
            os.environ["SEQSYNC_SOCKET"] = str(HERE / "seqsync.sock")
        Session("a", store=Files())
    """
    for process in place.ranks(script, [0, 1], SEQSYNC_JOB=job):
        assert f"no daemon runs on {socket.gethostname()}," in finish(process, 1)[1]
    finish(daemon)


@pytest.mark.prerelease
def test_hosts_find_each_other_when_the_master_sees_its_name_as_loopback(place, hosts):
    variables = [{"MASTER_ADDR": "127.0.1.1"}, {"MASTER_ADDR": "10.77.0.1", "SEQSYNC_PORT": 7400}]
    ranks = on_hosts(place, hosts, HOLD, variables)
    assert [line(process) for process in ranks] == ["2", "2"]
    for conf in map(Path.read_text, place.tmp.glob("*/conf")):
        assert "secret-key-file" in conf
        assert "tcp://10.77.0.1:" in conf and "tcp://10.77.0.2:7400 " in conf
    for process in ranks:
        process.stdin.close()
    assert [line(process) for process in ranks] == ["2", "2"]
    assert [process.wait(60) for process in ranks] == [0, 0]


@pytest.mark.prerelease
def test_hosts_without_a_known_address_say_so(place, hosts):
    for process in on_hosts(place, hosts, HOLD, [{"MASTER_ADDR": "127.0.0.1"}] * 2):
        assert "set SEQSYNC_ADDRESS" in finish(process, 1)[1]


@pytest.mark.prerelease
@pytest.mark.slow
def test_slurm_variables_and_master_addr_are_enough(place, hosts):
    script = place.script("""
        session = Session("a")
        import torch.distributed as dist
        dist.init_process_group("gloo", rank=session.rank, world_size=session.world_size)
        dist.barrier()
        say(large_total(session))
        dist.destroy_process_group()
    """)
    job = {"SLURM_JOB_ID": 5, "SLURM_NTASKS": 2, "MASTER_ADDR": "10.77.0.1", "MASTER_PORT": 29500}
    job |= {"SLURM_STEP_ID": 0, "GLOO_SOCKET_IFNAME": "wire"}
    ranks = [place.start(*hosts[r], sys.executable, script, SLURM_PROCID=r, **job) for r in (0, 1)]
    assert [finish(process)[0] for process in ranks] == ["2\n", "2\n"]


@pytest.mark.prerelease
@pytest.mark.oldest
@pytest.mark.slow
def test_ranks_and_store_come_from_an_initialized_process_group(place):
    script = """
        import torch.distributed as dist
        rank = int(os.environ.pop("RANK"))
        dist.init_process_group("gloo", f"file://{HERE}/store", rank=rank, world_size=2)
        say(total(Session("a"), rank + 1))
        dist.destroy_process_group()
    """
    # Both run in one pod, whose index is not their rank.
    ranks = place.ranks(script, [0, 0], GLOO_SOCKET_IFNAME="lo", JOB_COMPLETION_INDEX=0)
    assert [finish(process)[0] for process in ranks] == ["3\n", "3\n"]


@pytest.mark.prerelease
def test_pods_of_an_indexed_job_are_ranks(place):
    script = """
        os.environ["JOB_COMPLETION_INDEX"] = os.environ.pop("RANK")
        session = Session("a", store=Files())
        say(session.rank, total(session))
    """
    assert [finish(process)[0] for process in place.ranks(script, [0, 1])] == ["0 2\n", "1 2\n"]


@pytest.mark.prerelease
@pytest.mark.slow
def test_torchrun_on_two_hosts_restarts_after_sigkill(place, hosts):
    script = place.script("""
        session = Session("a")
        again = (HERE / "killed").exists()
        total(session)
        if RANK == 0 and not again:
            (HERE / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        say("sum", large_total(session))
    """)
    options = "--nnodes 2 --max-restarts 3 --rdzv-backend c10d --rdzv-endpoint 10.77.0.1:29400"
    agents = [
        place.start(
            *[*hosts[node], *TORCHRUN, *options.split(), "--nproc-per-node", 1 + node],
            *["--local-addr", f"10.77.0.{node + 1}", "--rdzv-conf", f"is_host={node == 0}", script],
        )
        for node in range(2)
    ]
    assert [finish(agent)[0].count("sum 3") for agent in agents] == [1, 2]


@pytest.mark.prerelease
@pytest.mark.oldest
@pytest.mark.slow
def test_nothing_is_left_after_sigkill_of_torchrun(place):
    script = place.script("""
        session = Session("a")
        say(total(session))
        while True:
            large_total(session)
    """)
    agent = place.start(*TORCHRUN, "--nproc-per-node", 2, "--master-port", free_port(), script)
    assert [line(agent), line(agent)] == ["2", "2"]
    assert len(place.processes("seqsyncd")) == 1
    agent.kill()
    assert "seqsync: torchrun has ended" in finish(agent, -signal.SIGKILL)[1]


@pytest.mark.parametrize("text", ["90min", "1.5h", "1 Hour 30m", "5400 seconds"])
def test_the_join_timeout_is_read_as_the_library_reads_it(monkeypatch, text):
    monkeypatch.setenv("SEQSYNC_JOIN_TIMEOUT", text)
    assert _join_timeout() == 5400
