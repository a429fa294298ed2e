"""At real depth, a turn's Python calls over those of a plain call have not grown."""

import os

import pytest
import torch
import torch.distributed as dist
from dry_run import python_calls, steady
from support.gpus import fully_shard, join
from support.split.variable import set_variable
from support.tiny_models import text, tiny
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.thorough, pytest.mark.slow]

LAYERS = 32


def with_fsdp(model):
    for module in (*model.model.layers, model):
        fully_shard(module)
    return model


def with_lora(model):
    import peft

    config = peft.LoraConfig(target_modules="all-linear")
    return DistributedDataParallel(peft.get_peft_model(model, config))


def calls_of_steady_step(wrap):
    ids = text(1, 64)["input_ids"].cuda()

    def step():
        model(input_ids=ids, labels=ids).loss.backward()

    with steady.watching() as early:
        model = wrap(tiny(num_hidden_layers=LAYERS, use_cache=False).cuda())
        for _ in range(2):
            step()
            model.zero_grad()
        early.skip_early_steps()
        return python_calls.count(step)


def turn_over_plain_call(folder, wrap):
    join(folder)
    torch.manual_seed(0)
    plain = calls_of_steady_step(wrap)
    os.environ["SEQSYNC_SPLIT_ABOVE"] = "0"
    set_variable(2)
    return calls_of_steady_step(wrap) / dist.get_world_size() / plain


@pytest.mark.cases(prerelease=["with_lora-7.2"])
@pytest.mark.parametrize("wrap, bound", [(with_fsdp, 3.6), (with_lora, 7.2)])
def test_python_calls_of_a_turn(gpus, tmp_path, wrap, bound):
    """The bounds leave a tenth for the polling of background threads on a busy machine.

    The benchmark's LoRA has a lower ratio, since its checkpoints add to the plain call too.
    """
    assert 1 < max(gpus(turn_over_plain_call, tmp_path, wrap)) <= bound
