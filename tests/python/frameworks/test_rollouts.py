"""GRPO shards the KV cache of long rollouts, and trains as without that."""

import functools
import importlib
import os

import pytest
import torch
from support.frameworks.trainers import SGD, assert_same, trained, trl_parts
from support.tiny_models import tiny

import seqsync.torch

pytestmark = [pytest.mark.slow, pytest.mark.thorough]


def grpo(folder, added, lengths, **options):
    """Returns the training's results, and whether the cache of each rollout was sharded."""
    import trl

    tokenizer, dataset = trl_parts()
    options |= {"per_device_train_batch_size": 2, "num_generations": 2, "max_steps": 2}
    options |= {"max_completion_length": 4, "shuffle_dataset": False}
    model = tiny()
    trainer = trl.GRPOTrainer(
        model,
        lambda completion_ids, **_: [float(sum(ids)) for ids in completion_ids],
        trl.GRPOConfig(folder, **SGD | options),
        train_dataset=dataset(prompt=lengths),
        processing_class=tokenizer,
    )
    is_sharded = {}

    def note(module, args, output):
        if not torch.is_grad_enabled() and output.past_key_values is not None:
            keys = output.past_key_values.layers[0].keys
            is_sharded[trainer.state.global_step] = seqsync.torch.local_part(keys) is not keys

    def seeded(trainer):  # TRL has seeded each process by its rank
        added(trainer)
        torch.manual_seed(trainer.accelerator.process_index)

    model.register_forward_hook(note)
    return {"GRPO": trained(trainer, seeded)}, list(is_sharded.values())


@pytest.mark.cases(prerelease=["lengths1"])
@pytest.mark.parametrize("lengths", [(30, 1030), (30, 1030, 1040, 40)])
def test_only_long_prompts_are_split(launch_with_line, lengths):
    importlib.import_module("trl.trainer.grpo_trainer")
    groups = len(lengths) // 2
    train = functools.partial(grpo, lengths=lengths)
    actual, is_sharded = launch_with_line(train, 2 * groups, 2)
    expected, _ = launch_with_line(train, groups)
    assert is_sharded == [False, True]
    assert_same(actual, expected)


@pytest.mark.parametrize(
    ("setting", "bf16", "is_split"),
    [("", True, False), ("1", True, True), ("0", False, False)],
)
def test_the_variable_decides_in_16_bits(launch_with_line, setting, bf16, is_split):
    def train(folder, added):
        os.environ["SEQSYNC_SPLIT_ROLLOUTS"] = setting
        return grpo(folder, added, (30, 1030), bf16=bf16)

    importlib.import_module("trl.trainer.grpo_trainer")
    _, is_sharded = launch_with_line(train, 2, 2)
    assert is_sharded == [is_split] * 2


def test_trainers_may_share_their_configuration(launch_with_line):
    import trl.trainer.grpo_trainer

    def batch_sizes(folder, added):
        tokenizer, dataset = trl_parts()
        args = trl.GRPOConfig(folder, num_generations=2, **SGD | {"per_device_train_batch_size": 4})
        options = {"train_dataset": dataset(prompt=(20, 30)), "processing_class": tokenizer}
        sizes = []
        for _ in range(2):
            trainer = added(trl.GRPOTrainer(tiny(), lambda **_: [], args, **options))
            sizes.append(trainer.args.generation_batch_size)
        return sizes

    assert launch_with_line(batch_sizes, 2, 2) == [4, 4]
