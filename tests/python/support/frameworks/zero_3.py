"""Launches ranks with DeepSpeed's ZeRO-3, and gathers their weights."""

import importlib
from contextlib import ExitStack, contextmanager

import pytest
import torch

from support.frameworks.words import PLAIN_SGD

RATE = PLAIN_SGD["learning_rate"]


@pytest.fixture
def launched(launch, with_deepspeed):
    """Runs `function(*args)` on `size` ranks with a Gloo group."""
    importlib.import_module("transformers.trainer")
    return lambda function, *args, size=2: launch(function, *args, workers=size)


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


def sgd(model):
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], RATE)


def initialize(model, config=None):
    import deepspeed

    config = config or configuration()
    return deepspeed.initialize(model=model, optimizer=sgd(model), config=config)[0]


@contextmanager
def gathered(model):
    """One by one: DeepSpeed 0.16 awaits only the last of a list, which Gloo may finish first."""
    import deepspeed

    with ExitStack() as stack:
        for parameter in model.parameters():
            stack.enter_context(deepspeed.zero.GatheredParameters([parameter]))
        yield
