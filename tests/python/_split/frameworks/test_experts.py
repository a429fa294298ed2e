"""Trainer on a mixture of experts that transformers has loaded with `ep_size`.

With groups, the run is that of one process for each group and a plain model. With SEQSYNC_SPLIT, it
is the run without the variable.
"""

import pytest
import torch.distributed as dist
from support.frameworks import cp_size_variable
from support.frameworks.experts import loaded, lora_run, new_trainer, trained, weights
from support.frameworks.experts import pretrained as pretrained
from support.frameworks.trainers import assert_same
from support.split import variable
from support.versions import needs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.prerelease,
    needs("transformers", "5.27", "expert parallelism"),
]


def two_runs(folder, pretrained, sharding, added, is_split):
    """The second starts from the checkpoint of the first, as Trainer cannot resume such a model."""
    first = new_trainer(folder, loaded(pretrained, sharding))
    results = {"first": trained(first, added, is_split)}
    if dist.is_initialized():
        dist.barrier()
    model = loaded(folder / "checkpoint-3", sharding)
    assert weights(model).equal(weights(first.model))
    second = new_trainer(folder / "second", model, gradient_checkpointing=True, max_steps=2)
    return results | {"second": trained(second, added, is_split)}


def in_plain_processes(launch_with_line, pretrained, count):
    return launch_with_line(
        lambda folder, added: two_runs(folder, pretrained, None, added, False), count
    )


@pytest.mark.parametrize(
    "cp_size, sharding",
    [
        (2, {"fsdp_size": 2, "ep_size": 2}),
        (2, {"fsdp_size": 4, "ep_size": 4}),
        (4, {"dp_replicate_size": 2, "fsdp_size": 2, "ep_size": 2}),
    ],
)
def test_the_added_line(launch_with_line, pretrained, cp_size, sharding):
    def run(folder, added):
        return two_runs(folder, pretrained, sharding, added, True)

    workers = sharding["fsdp_size"] * sharding.get("dp_replicate_size", 1)
    expected = in_plain_processes(launch_with_line, pretrained, workers // cp_size)
    assert_same(launch_with_line(run, workers, cp_size), expected)


def test_seqsync_cp_size(launch_with_line, pretrained):
    def run(folder, added):
        cp_size_variable.set_variable("2")
        return two_runs(folder, pretrained, {"fsdp_size": 4, "ep_size": 2}, added, True)

    assert_same(launch_with_line(run, 4), in_plain_processes(launch_with_line, pretrained, 2))


def test_seqsync_split(launch_with_line, pretrained):
    def run(folder, added):
        sharding = {"fsdp_size": 4, "ep_size": 4}
        expected = two_runs(folder / "plain", pretrained, sharding, added, False)
        variable.set_variable(2)
        assert_same(two_runs(folder, pretrained, sharding, added, True), expected)

    launch_with_line(run, 4)


def test_lora(launch_with_line, pretrained):
    def run(folder, added):
        return lora_run(folder, pretrained, {"fsdp_size": 4, "ep_size": 4}, added, True)

    def in_turns(folder, added):
        sharding = {"fsdp_size": 2, "ep_size": 2}
        variable.set_variable(2)
        return lora_run(folder, pretrained, sharding, added, True)

    expected = launch_with_line(
        lambda folder, added: lora_run(folder, pretrained, None, added, False), 2
    )
    assert_same(launch_with_line(in_turns, 2), expected)
    assert_same(launch_with_line(run, 4, 2), expected)
