"""The daemons' sums between hosts that are far apart."""

import contextlib
import sys

import pytest
from comparison import hosts
from comparison.distant_hosts import DistantHosts
from support.processes import finish, until

pytestmark = [pytest.mark.slow, pytest.mark.thorough]

# Trains until the file "stop" exists, or else for 8 steps of 32 MiB.
TRAINING = """
import torch
import torch.distributed as dist
from torch import nn

dist.init_process_group("gloo")
layer = nn.TransformerEncoderLayer(512, 8, 7168, dropout=0, batch_first=True)
model = nn.parallel.DistributedDataParallel(nn.TransformerEncoder(layer, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0)
for _ in range(8):
    model(torch.randn(1, 16, 512)).square().mean().backward()
    optimizer.step()
    stops = torch.tensor(int((HERE / "stop").exists()))
    dist.all_reduce(stops)
    if stops:
        break
dist.destroy_process_group()
"""


@pytest.fixture
def network():
    with contextlib.ExitStack() as stack:
        try:
            network = stack.enter_context(DistantHosts(rate=10**9, round_trip=0.04))
        except (hosts.Refused, FileNotFoundError) as error:
            pytest.skip(f"cannot emulate a distant link: {error}")
        yield network


def unacknowledged_bytes(host):
    """Returns the most that a connection of the host's daemon has in flight or waiting."""
    lines = hosts.command("ss", "--net", host, "-Htnp", "state", "established").splitlines()
    return max((int(x.split()[1]) for x in lines if '"seqsyncd"' in x), default=0)


def test_a_connection_has_over_a_mebibyte_under_way(network, place):
    """A fixed ZMQ_SNDBUF of 256 KiB, which Linux doubles, would fill a tenth of this link."""
    variables = {"MASTER_ADDR": network.address(0), "MASTER_PORT": 29500, "WORLD_SIZE": 2}
    variables |= {"LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1, "GLOO_SOCKET_IFNAME": "eth0"}
    variables |= {"SEQSYNC_SPLIT": "auto", "SEQSYNC_SPLIT_ABOVE": 16}
    command = sys.executable, place.script(TRAINING)
    ranks = [
        place.start("ip", "netns", "exec", host, *command, RANK=rank, GROUP_RANK=rank, **variables)
        for rank, host in enumerate(network.names)
    ]
    most = 0

    def is_decided():
        nonlocal most
        most = max(most, unacknowledged_bytes(network.names[0]))
        return most > 1 << 20 or any(rank.poll() is not None for rank in ranks)

    until(is_decided, "a full connection or the end of the training")
    (place.folder / "stop").touch()
    log = "".join(finish(rank)[1] for rank in ranks)
    assert "the daemon sums the gradients" in log and "has Gloo" not in log, log
    assert most > 1 << 20
