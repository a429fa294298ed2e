"""Runs that share a host and a port. Each test has a network namespace, so ports may be fixed."""

import os
import signal
import sys

import pytest
from support.elastic_runs import RUN, WORKER, expect
from support.processes import finish, line, network

from seqsync._launching.identity import Identity


@pytest.fixture
def host():
    with network(1) as (_, hosts):
        yield hosts[0]


def node(place, host, rank, *words, **variables):
    return place.start(*host, *RUN, "--nnodes", 2, "--node-rank", rank, *words, **variables)


def srun(job, rank=0, step=0, tasks=2, nodes=2):
    names = "JOB_ID", "PROCID", "STEP_ID", "NTASKS", "JOB_NUM_NODES"
    values = job, rank, step, tasks, nodes
    return {f"SLURM_{name}": str(value) for name, value in zip(names, values, strict=True)}


@pytest.mark.parametrize(
    "first, second, expected",
    [
        (srun(5), srun(5, rank=1), True),
        (srun(5), srun(6), False),
        (srun(5), srun(5, step=1), False),
        (srun(5, tasks=1), srun(5, step=1, tasks=1), True),  # one srun for each node
        (srun(5, tasks=1), srun(6, tasks=1), False),
        (srun(5), srun(6, tasks=1, nodes=1), None),  # a job that replaces a node
        (srun(5), {}, None),
        (srun(5) | {"SLURM_HET_SIZE": "2"}, srun(6) | {"SLURM_HET_SIZE": "2"}, None),
    ],
)
def test_slurm_decides_only_for_a_run_within_one_job(monkeypatch, first, second, expected):
    def identity(variables, name=""):
        monkeypatch.setattr(os, "environ", dict(variables))
        return Identity.of_process(2, name)

    assert identity(first).is_same_run(identity(second)) is expected
    assert identity(first, "a").is_same_run(identity(second, "a")) is True
    assert identity(first, "a").is_same_run(identity(second, "b")) is False


@pytest.mark.prerelease
@pytest.mark.slow
def test_only_the_same_command_replaces_a_node_and_only_a_lost_one(place, host):
    script = place.script(WORKER)
    first = node(place, host, 0, script)

    def refusal(rank, *words):
        return finish(node(place, host, rank, *words), 1)[1]

    assert "give them all the same --rdzv-id" in refusal(1, script, "--rate=5")
    second = node(place, host, 1, script)
    expect(first, "ranks 2")
    assert "port 29500 on" in refusal(0, script, "--rate=5")
    assert "node 1 of the run at 127.0.0.1:29500 is alive" in refusal(1, script)
    second.kill()
    finish(second, -signal.SIGKILL)
    assert "belongs to a run with another command" in refusal(1, script, "--rate=5")
    assert "but this process belongs to the run 'b'" in refusal(1, "--rdzv-id=b", script)

    second = node(place, host, 1, script)
    expect(first, "ranks 2")
    (place.folder / "end").touch()
    finish(second)
    assert finish(first)[1].count("a node has returned") == 1


SUM_OF_JOBS = """
    say(total(Session("a"), int(os.environ["SLURM_JOB_ID"])))
"""


@pytest.mark.prerelease
def test_the_launchers_of_two_slurm_jobs_share_a_host(place, host):
    script = place.script(SUM_OF_JOBS + "    sys.stdin.readline()")
    words = "--rdzv-id=train", script  # as when one batch script is submitted twice
    nodes = [
        node(place, host, rank, *words, f"--data=/disk{rank}", **srun(job, rank))
        for job in (1, 10)
        for rank in (0, 1)
    ]
    assert [line(each) for each in nodes] == ["2", "2", "20", "20"]
    errors = "".join(finish(each)[1] for each in reversed(nodes))
    assert errors.count("this run uses --master-port") == 1


@pytest.mark.prerelease
def test_the_ranks_of_two_slurm_jobs_share_a_host(place, host):
    script = place.script(SUM_OF_JOBS)

    def task(job, rank, **variables):
        variables |= srun(job, rank) | {"MASTER_ADDR": "127.0.0.1"}
        return place.start(*host, sys.executable, script, **variables)

    waiting = task(1, 0)
    stranger = task(10, 1, MASTER_PORT=Identity(step="1.0").job_port)
    refusal = finish(stranger, 1)[1]
    assert "belongs to Slurm job 1.0, but this process belongs to Slurm job 10.0" in refusal
    assert [finish(each)[0] for each in [task(10, 0), task(10, 1)]] == ["20\n", "20\n"]
    assert [finish(each)[0] for each in [waiting, task(1, 1)]] == ["2\n", "2\n"]
