"""A relay and a replay run on mock GPUs for every commit. gpu/test_turns_in_call.py has more."""

import pytest
from gpu.test_turns_in_call import compare_on_gpus

from _split.support import error

pytestmark = pytest.mark.slow


def relay_and_replay(job):
    """The collective makes the third step a replay."""
    model = job.wrap()
    job.train(model, lambda x, step: job.gathered(error(model(x), x), step == 2))


def test_ddp_and_fsdp(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, [("DDP", relay_and_replay), ("FSDP2", relay_and_replay)])
