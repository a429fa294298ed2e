"""The habits of scripts also hold for a model that accelerate has prepared."""

import pytest
import torch
from support.split import loops, states
from support.split.jobs import WIDTH, Net, compare, error


def frozen_weight_chosen_by_the_batch(job):
    """The write through `.data` leaves the weight's address and its version as they are."""

    def make():
        net = Net()
        net.blocks[0].out.weight.requires_grad_(False)
        return net

    model = job.wrap(make)
    weight = job.nets[0].blocks[0].out.weight
    experts = torch.randn(2, WIDTH, WIDTH, generator=torch.Generator().manual_seed(0)) / 4
    choices = job.rank, 1 - job.rank, 1

    def loss_of(x, step):
        weight.data.copy_(experts[choices[step]])
        return error(model(x), x)

    job.train(model, loss_of)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "loop",
    [
        states.features_from_a_hook,
        states.global_variables,
        states.arguments_are_changed,
        states.swapping_by_attribute,
        frozen_weight_chosen_by_the_batch,
        loops.forward_called_directly,
        loops.training_in_eval_mode,
    ],
)
def test_a_habit_has_its_plain_weights(launch, loop):
    launch(compare, 2, [("accelerate", loop)])
