"""A split model under DeepSpeed's ZeRO-3 trains to the weights of one process.

All train with SGD and without clipping, which would hide a wrong scale. No parameter stays gathered,
and the buckets are small, so ranks that ran modules in different orders would mix up their weights.
"""

import copy
import importlib
import os

import pytest
import torch
import transformers
from _models.test_scripts import gloo
from test_frameworks import PLAIN_SGD, weights
from tiny_models import text, tiny

import seqsync.torch
from seqsync.torch import parallelize

pytestmark = [pytest.mark.slow, pytest.mark.thorough, pytest.mark.xdist_group("frameworks")]

STEPS = 4  # DeepSpeed records the order of the modules in the first two, and then prefetches
LONG = 150  # tokens, whose logits are deferred
RATE = PLAIN_SGD["learning_rate"]


@pytest.fixture
def launched(ranks, tmp_path, monkeypatch):
    """Runs `function(*args)` on `size` ranks with a Gloo group."""
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    importlib.import_module("transformers.trainer")
    operators = importlib.import_module("deepspeed.ops").__compatible_ops__
    monkeypatch.setitem(operators, "deepspeed_shm_comm", False)  # it takes minutes to compile

    def main(function, *args):
        local = {"LOCAL_RANK": os.environ["RANK"], "LOCAL_WORLD_SIZE": os.environ["WORLD_SIZE"]}
        os.environ.update(local, MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
        gloo(tmp_path)
        function(*args)

    return lambda function, *args, size=2: ranks(main, function, *args, workers=size)


def configuration(**zero):
    zero |= {"stage": 3, "stage3_param_persistence_threshold": 0, "stage3_max_reuse_distance": 0}
    zero |= {"reduce_bucket_size": 5000, "stage3_prefetch_bucket_size": 5000}
    return {
        "train_micro_batch_size_per_gpu": 1,
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "gradient_clipping": 0,
    }


def language_model(kind="llama", **options):
    return tiny(kind, **{"vocab_size": 512, "use_cache": False} | options)


def sgd(model):
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], RATE)


def initialize(model, config=None):
    import deepspeed

    config = config or configuration()
    return deepspeed.initialize(model=model, optimizer=sgd(model), config=config)[0]


def gathered(model):
    import deepspeed

    return deepspeed.zero.GatheredParameters(list(model.parameters()))


def assert_same_weights(model, reference):
    with gathered(model):
        difference = float((weights(model) - weights(reference)).abs().max())
    print(f"largest difference of a weight: {difference:.1e}")
    assert difference <= 1e-5


def own_loss(model, batch):
    return model(**batch).loss


def train(engine, reference, batches=None, loss_of=own_loss):
    """Trains both, and compares them. The groups take turns in `batches`."""
    groups = seqsync.torch.data_parallel_size(engine)
    group = seqsync.torch.data_parallel_rank(engine)
    torch.manual_seed(1)
    batches = batches or [text(1, LONG) for _ in range(STEPS * groups)]
    optimizer = sgd(reference)
    for first in range(0, len(batches), groups):
        expected = [loss_of(reference, batch) for batch in batches[first : first + groups]]
        (sum(expected) / groups).backward()
        optimizer.step()
        optimizer.zero_grad()
        loss = loss_of(engine, batches[first + group])
        engine.backward(loss)
        engine.step()
        assert loss.item() == pytest.approx(expected[group].item(), rel=1e-5)
    assert_same_weights(engine, reference)


def own_loop():
    reference = language_model(attention_bias=True, mlp_bias=True)
    engine = initialize(parallelize(copy.deepcopy(reference)))
    train(engine, reference)
    report = seqsync.torch.explain(engine)
    assert report.split_share == 1
    assert not report.gathers

    batch = text(1, LONG)
    for mode in torch.enable_grad, torch.no_grad:
        with mode():
            logits = engine(**batch).logits
        assert logits.head, "the logits have been computed"
        engine.empty_partition_cache()
        assert engine.module.lm_head.weight.numel() == 0
        torch.testing.assert_close(seqsync.torch.whole(logits), reference(**batch).logits)


@pytest.mark.parametrize("size", [2, 4])
def test_own_loop_with_biases_and_tied_weights(launched, size):
    launched(own_loop, size=size)


def with_trainer(folder):
    reference = language_model()
    batches = [text(1, LONG + i) for i in range(2 * STEPS)]
    data = [{name: x[0] for name, x in batch.items()} for batch in batches]

    class InOrder(transformers.Trainer):
        def _get_train_sampler(self, *args):
            return torch.utils.data.SequentialSampler(data)

    def new_trainer(model):
        arguments = transformers.TrainingArguments(
            folder,
            deepspeed=configuration() | {"gradient_accumulation_steps": "auto"},
            per_device_train_batch_size=1,
            per_device_eval_batch_size=1,
            gradient_accumulation_steps=2,
            max_steps=STEPS,
            **PLAIN_SGD | {"save_strategy": "steps", "save_steps": 2},
        )
        return parallelize(InOrder(model, arguments, train_dataset=data))

    trainer = new_trainer(copy.deepcopy(reference))
    trainer.train()
    assert trainer.model_wrapped.zero_optimization_stage() == 3
    optimizer = sgd(reference)
    for step in zip(batches[::2], batches[1::2], strict=True):
        count = sum(batch["labels"][:, 1:].numel() for batch in step)
        for batch in step:
            reference(**batch, num_items_in_batch=count).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    assert_same_weights(trainer.model, reference)
    expected = reference(**batches[0]).loss.item()
    assert trainer.evaluate(data[:1])["eval_loss"] == pytest.approx(expected, rel=1e-5)

    resumed = new_trainer(language_model())  # which transformers now builds inside `zero.Init`
    resumed.train(str(folder / "checkpoint-2"))
    assert_same_weights(resumed.model, reference)


def test_trainer_trains_evaluates_and_resumes(launched, tmp_path):
    launched(with_trainer, tmp_path)
