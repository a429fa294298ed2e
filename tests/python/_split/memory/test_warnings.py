"""A job prints each warning once, at a line of the user's."""

import re

import pytest
from support.processes import finish

pytestmark = [pytest.mark.slow, pytest.mark.thorough]

SCRIPT = """
import logging, sys, torch
from torch.utils.checkpoint import checkpoint
sys.path.append("site-packages")
import coordinator

logging.basicConfig()
torch.distributed.init_process_group("gloo")
layers = (torch.nn.TransformerEncoderLayer(16, 2, 32, 0.0, batch_first=True) for _ in range(2))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
for _ in range(2):
    loss = model(torch.randn(1, 64, 16)).sum()
    coordinator.wait()
    loss.backward()
    checkpoint(model, torch.randn(1, 64, 16), use_reentrant=False)
if torch.distributed.get_rank():
    with torch.autograd.forward_ad.dual_level():
        model.module(torch.randn(1, 64, 16))
torch.distributed.barrier()
"""


def test_warnings_of_all_ranks_and_of_one(place, torchrun):
    (place.folder / "train.py").write_text(SCRIPT)
    (library := place.folder / "site-packages").mkdir()
    (library / "coordinator.py").write_text("import torch\ndef wait(): torch.distributed.barrier()")
    _, log = finish(torchrun("train.py", SEQSYNC_SPLIT=2))
    places = re.findall(r"(\w+\.py:\d+): SeqsyncWarning: a call of Sequential runs unsplit", log)
    assert sorted(places) == ["train.py:15", "train.py:18"], log
    assert "warn(" not in log, log
    assert re.search(r"coordinator.py:2 \(called from \S*train.py:13\) comes between", log), log
    assert "INFO:seqsync:seqsync: SEQSYNC_SPLIT=2 splits Sequential" in log, log
