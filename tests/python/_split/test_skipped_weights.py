"""A DDP that does not average some gradients gives the same weights with and without turns."""

import pytest
import torch
import torch.distributed as dist
from support.split.jobs import Net, compare, compare_on_gpus, error, expecting
from torch import nn

pytestmark = pytest.mark.slow

diverging = expecting(whole=True, warning="so the ranks' weights now diverge")


def train_and_change(job, change, make=Net, after_backward=lambda net: None, **options):
    model = job.wrap(make, **options)
    net = job.nets[0]
    job.optimizers[model] = torch.optim.SGD(net.parameters(), 0.1)
    for step in range(4):
        if step == 1:
            change(net)
        job.backward(error(model(job.batch()), 1), model)
        after_backward(net)
        job.step(model)


def with_frozen_head():
    net = Net()
    net.last.requires_grad_(False)
    return net


@diverging
def cast_and_back(job):
    train_and_change(job, lambda net: net.double().float())


@diverging
def offloaded(job):
    train_and_change(job, lambda net: net.to("cpu").to(job.device))


@diverging
def unfrozen(job):
    train_and_change(job, lambda net: net.requires_grad_(), with_frozen_head)


@diverging
def ignored(job):
    def make():
        net = Net()
        ddp = nn.parallel.DistributedDataParallel
        ddp._set_params_and_buffers_to_ignore_for_model(net, ["last.bias"])
        return net

    train_and_change(job, lambda net: None, make)


@expecting(whole=True, warning="a static graph, and weights that were moved")
def cast_before_a_static_graph(job):
    model = job.wrap(static_graph=True)
    job.nets[0].double().float()
    job.train(model, lambda x, _: error(model(x), 1), steps=1)


def averaged_by_the_script(job):
    def average(net):
        if (grad := net.last.weight.grad) is not None:
            dist.all_reduce(grad.div_(dist.get_world_size()))

    train_and_change(job, lambda net: net.last.weight.requires_grad_(), with_frozen_head, average)


def test_the_ranks_diverge_as_in_the_plain_run_with_one_warning(launch):
    for _, [(_, _, warnings)] in launch(compare, 2, [("DDP", cast_and_back)]):
        assert len(warnings) == 1


@pytest.mark.thorough
def test_other_weights_that_ddp_skips(launch):
    loops = unfrozen, ignored, averaged_by_the_script, cast_before_a_static_graph
    launch(compare, 2, [("replicate", cast_and_back), *(("DDP", loop) for loop in loops)])


@pytest.mark.thorough
def test_a_model_that_has_been_offloaded(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, [("DDP", offloaded)])
