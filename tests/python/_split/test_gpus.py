"""A relay and a replay run on mock GPUs for every commit. gpu/test_turns_in_call.py has more."""

import pytest
from gpu.test_turns_in_call import compare_on_gpus
from torch import nn

from _split import test_offers
from _split.short import threshold
from _split.support import WIDTH, Block, Net, error, expecting

pytestmark = pytest.mark.slow


def relay_and_replay(job):
    """The collective makes the third step a replay."""
    model = job.wrap()
    job.train(model, lambda x, step: job.gathered(error(model(x), x), step == 2))


def test_ddp_and_fsdp(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, [("DDP", relay_and_replay), ("FSDP2", relay_and_replay)])


class Normalized(nn.Module):
    """Like a layer of a Conformer, it has a batch norm beside its attention."""

    def __init__(self):
        super().__init__()
        self.block = Block()
        self.norm = nn.SyncBatchNorm(WIDTH)

    def forward(self, x):
        return self.norm(self.block(x).mT).mT


def sync_batch_norm(job):
    def make():
        net = Net()
        net.blocks = nn.ModuleList(Normalized() for _ in range(2))
        return net

    test_offers.train(job, job.wrap(make), steps=2)


@expecting(whole=True, warning="its turn has failed: TypeError")
def offered_calls(job):
    with threshold("0"):
        with test_offers.splitting():
            test_offers.validation_teacher_and_backbone(job)
            test_offers.open_file_and_checkpoint(job)
        test_offers.failure_before_a_backward_pass(job)


@pytest.mark.thorough
def test_offered_calls(gpus, tmp_path):
    cases = [("none", test_offers.hooks_that_average), ("DDP", sync_batch_norm)]
    gpus(compare_on_gpus, tmp_path, 2, [*cases, ("DDP", offered_calls)])
