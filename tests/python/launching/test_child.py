"""A rank's child inherits the variable, and may create the process group alone."""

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
