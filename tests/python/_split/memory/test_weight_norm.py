"""The weights that the hook of `weight_norm` leaves in attributes are sent only if read."""

import warnings

import pytest
import torch
from support.gpus import WITHOUT_VALUES, join
from support.split.jobs import Net, cases, compare, error
from support.split.variable import set_variable
from support.split.wide import Wide, added_by_a_step
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.slow


def normalized(model):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # It is deprecated, but speech models use it.
        for layer in model.modules():
            if isinstance(layer, nn.Linear):
                nn.utils.weight_norm(layer)
    return model


class Reading(Net):
    """Uses the result of the previous call's hook, or that of `weight_norm` itself."""

    def forward(self, x):
        return super().forward(x + x @ self.last.weight.detach())


def one_call(job, make=Net):
    model = job.wrap(lambda: normalized(make()))
    job.train(model, lambda x, _: error(model(x), x))


def old_weight_is_read(job):
    one_call(job, Reading)


def checkpointed(job):
    one_call(job, lambda: Net(reentrant=False))


def two_calls(job):
    model = job.wrap(lambda: normalized(Reading()))
    job.train(model, lambda x, _: error(model(x), x) + error(model(x.flip(1)), x))


@pytest.mark.thorough
def test_the_results_are_those_of_the_plain_run(launch):
    loops = one_call, old_weight_is_read, checkpointed, two_calls
    launch(lambda: compare(2, cases("DDP", *loops)) and None)


def share_of_plain_step(folder):
    join(folder)
    with torch.device("cuda"):
        plain = added_by_a_step(normalized(Wide()))
        set_variable(2)
        model = DistributedDataParallel(normalized(Wide()))
    return added_by_a_step(model) / plain


@pytest.mark.thorough
def test_no_rank_holds_copies_of_the_old_weights(gpus, tmp_path):
    """Each copy would add 0.3. The first owner holds its own new weights during the second turn."""
    assert max(gpus(share_of_plain_step, tmp_path, env=WITHOUT_VALUES)) < 1.3
