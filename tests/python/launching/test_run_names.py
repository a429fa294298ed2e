"""Runs on shared daemons stay apart, whatever their launchers call them."""

import multiprocessing
import os
import socket
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.processes import DEADLINE
from support.versions import needs
from torch import nn

import seqsync
from seqsync.torch import Context

STATIC = {"TORCHELASTIC_RUN_ID": "none", "MASTER_PORT": "29500"}


def free_ports() -> list[int]:
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        return [a.getsockname()[1], b.getsockname()[1]]


def split_in_two() -> tuple[int, int]:
    """Makes runs of two ranks from the fixture's ranks. Returns this process's run and rank."""
    run, rank = divmod(int(os.environ["RANK"]), 2)
    del os.environ["SEQSYNC_JOB"]
    os.environ.update(RANK=str(rank), WORLD_SIZE="2")
    return run, rank


def total(value: float, together: Any = None) -> float:
    with Context(nn.Module()).step(2) as step:
        if together:
            together.wait(DEADLINE)
        return step.sum(torch.tensor(value)).item()


def by_master(ports: list[int], together: Any) -> float:
    run, rank = split_in_two()
    os.environ.update(MASTER_ADDR=["localhost", "127.0.0.1"][rank], MASTER_PORT=str(ports[run]))
    return total(100.0**run, together)


def by_group(folder: Path, together: Any) -> tuple[float, float]:
    run, rank = split_in_two()
    dist.init_process_group("seqsync", f"file://{folder}/{run}", rank=rank, world_size=2)
    x = torch.tensor(100.0**run)
    dist.all_reduce(x)
    return x.item(), total(100.0**run, together)


@pytest.mark.prerelease
@pytest.mark.parametrize("slurm", [{}, {"SLURM_JOB_ID": "5"}])
def test_runs_with_one_name_and_different_masters_stay_apart(ranks, slurm):
    together, env = multiprocessing.Barrier(4), {"TORCHELASTIC_RUN_ID": "fixed", **slurm}
    assert ranks(by_master, free_ports(), together, nodes=2, workers=4, env=env) == [2, 2, 200, 200]


@pytest.mark.prerelease
@needs("torch", "2.7", 'the backend "seqsync"')
def test_runs_with_one_port_and_different_stores_stay_apart(ranks, tmp_path):
    sums = ranks(by_group, tmp_path, multiprocessing.Barrier(4), workers=4, env=STATIC)
    assert sums == [(2, 2), (2, 2), (200, 200), (200, 200)]


def without_partner(ports: list[int], named: bool) -> float | str:
    """Rank 0 of one run and rank 1 of another."""
    rank = split_in_two()[1]
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(ports[rank]))
    os.environ.update({"SEQSYNC_JOB": "one"} if named else {"SEQSYNC_JOIN_TIMEOUT": "200ms"})
    try:
        return total(1.0)
    except seqsync.Error as error:
        return f"{error.code}, {error}"


@pytest.mark.prerelease
@pytest.mark.oldest
def test_a_rank_waits_for_its_own_partner(ranks):
    ports = free_ports()
    first, second = ranks(without_partner, ports, False, env={"TORCHELASTIC_RUN_ID": "fixed"})
    assert "waited 0.2 s for ranks [1]" in first
    assert f"the store at MASTER_ADDR:MASTER_PORT, 127.0.0.1:{ports[1]}" in second
    assert all(text.startswith("TIMEOUT,") and "SEQSYNC_JOB" in text for text in (first, second))


def test_seqsync_job_decides_alone(ranks):
    assert ranks(without_partner, free_ports(), True) == [2, 2]
