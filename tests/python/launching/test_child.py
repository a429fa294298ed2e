"""A rank's child inherits the variable, and may create the process group alone."""

import sys

import pytest
from support.processes import TORCHRUN, finish

# Like NCCL before its first collective, this backend does not wait for the other ranks.
SCRIPT = """
    import subprocess, warnings, torch
    import torch.distributed as dist
    from torch.testing._internal.distributed.fake_pg import FakeProcessGroup

    def lazy(store, rank, size, timeout):
        return getattr(FakeProcessGroup, "_create_internal", FakeProcessGroup)(rank, size)

    warnings.simplefilter("error", seqsync.SeqsyncWarning)
    if sys.argv[1:] == ["child"]:
        dist.Backend.register_backend("lazy", lazy, devices=["cpu"])
        dist.init_process_group("lazy")
        layer = torch.nn.TransformerEncoderLayer(16, 2, 32, batch_first=True)
        model = torch.nn.TransformerEncoder(layer, 2).eval()
        with torch.no_grad():
            say("the child has evaluated", model(torch.randn(1, 2048, 16)).shape[1])
    else:
        dist.init_process_group("gloo")
        if RANK == 0:
            subprocess.run([sys.executable, __file__, "child"], check=True, timeout=120)
        dist.barrier()
    dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.thorough
def test_the_child_of_one_rank_waits_for_nobody(place):
    options = "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"
    run = place.start(*TORCHRUN, *options, place.script(SCRIPT), SEQSYNC_SPLIT="auto")
    assert "the child has evaluated 2048" in finish(run)[0]


# Rank 0 starts the other rank itself, as Lightning does, and does so again for a second trial.
TRIALS = """
    import socket, subprocess
    import torch.distributed as dist
    from seqsync._launching import attempt

    def trial(rank, port):
        dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
        assert not attempt.is_lone_child()
        dist.barrier()
        dist.destroy_process_group()

    if sys.argv[1:]:
        trial(1, sys.argv[1])
    else:
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
        for _ in range(2):
            other = subprocess.Popen([sys.executable, __file__, str(port)])
            trial(0, port)
            assert other.wait(timeout=120) == 0
            with socket.socket() as client:
                assert client.connect_ex(("127.0.0.1", port)), "the store has outlived its group"
        say("both trials have ended")
"""


@pytest.mark.slow
@pytest.mark.thorough
def test_a_rank_may_start_the_others_twice(place):
    run = place.start(sys.executable, place.script(TRIALS), SEQSYNC_SPLIT="auto")
    assert "both trials have ended" in finish(run)[0]
