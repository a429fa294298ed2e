"""A script under SEQSYNC_SPLIT loses the network in a turn."""

import sys
from unittest import mock

import pytest
from support.processes import finish, ip, line, network

from seqsync._report import RankReport

SCRIPT = """
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    layers = (torch.nn.TransformerEncoderLayer(16, 2, 32, 0.0, batch_first=True) for _ in range(2))
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    try:
        for step in range(3):
            loss = model(torch.randn(1, 64, 16)).square().mean()
            if step == 2 and dist.get_rank() == 0:
                say("in a turn")
                input()
            loss.backward()
    finally:
        if os.environ["DESTROYS"]:
            dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.prerelease
@pytest.mark.parametrize("destroys", ["", "yes"])
def test_a_failed_rank_exits_although_the_host_of_the_store_is_lost(place, destroys):
    variables = {"MASTER_ADDR": "10.77.0.1", "MASTER_PORT": 29500, "WORLD_SIZE": 2}
    variables |= {"GLOO_SOCKET_IFNAME": "wire", "SEQSYNC_SPLIT": 2, "DESTROYS": destroys}
    variables |= {"SEQSYNC_TIMEOUTS_PEER_SILENCE": "8s"}
    with network(2) as (switch, hosts):
        command = sys.executable, place.script(SCRIPT)
        ranks = [place.start(*x, *command, RANK=i, **variables) for i, x in enumerate(hosts)]
        assert line(ranks[0]) == "in a turn"
        ip(switch, "link set port1 nomaster\n")
        ranks[0].stdin.write(b"\n")
        for rank in reversed(ranks):
            assert "PEER_LOST" in finish(rank, 1)[1]


def test_a_report_escapes_the_name_of_its_host():
    """The daemon refuses a report with a control character, and so would have no figures."""
    with mock.patch("socket.gethostname", return_value="a\x1b[2J\n"):
        assert RankReport().host == rb"a\x1b[2J\n"
