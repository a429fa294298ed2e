"""DDP that was built on a side stream, as by Lightning and Fabric, costs turns no memory."""

import gc

import pytest
import torch
from support.gpus import WITHOUT_VALUES, join
from support.split.jobs import Net, cases, compare_on_gpus, error, expecting
from support.split.variable import set_variable
from support.split.wide import Wide, added_by_a_step
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.slow, pytest.mark.thorough]


def built_aside(build):
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        model = build()
    torch.cuda.current_stream().wait_stream(stream)
    return model


def reserved_by_steps(wrap, has_hook):
    gc.collect()
    module = Wide().cuda()
    model = wrap(lambda: DistributedDataParallel(module))
    if has_hook:
        module.layers[0][0].weight.register_hook(lambda grad: None)
    added_by_a_step(model)
    torch.cuda.empty_cache()
    added_by_a_step(model)
    return torch.cuda.max_memory_reserved()


def peak_of(folder, is_aside, has_hook):
    join(folder)
    set_variable(2)
    return reserved_by_steps(built_aside if is_aside else lambda build: build(), has_hook)


@pytest.mark.parametrize("expandable, has_hook", [(False, False), (True, False), (False, True)])
def test_it_reserves_what_it_does_on_the_default_stream(
    gpus, tmp_path_factory, expandable, has_hook
):
    env = WITHOUT_VALUES | {"PYTORCH_CUDA_ALLOC_CONF": f"expandable_segments:{expandable}"}
    default, aside = (
        max(gpus(peak_of, tmp_path_factory.mktemp("store"), x, has_hook, env=env))
        for x in (False, True)
    )
    assert aside <= 1.02 * default


stays_aside = expecting(warning="DDP was built on a side stream")


def train(job, model):
    job.train(model, lambda x, _: error(model(x), x))


def usual(job):
    train(job, built_aside(job.wrap))


def with_views_of_buckets(job):
    train(job, built_aside(lambda: job.wrap(gradient_as_bucket_view=True)))


def with_a_communication_hook(job):
    def doubled(group, bucket):
        bucket.buffer().mul_(2)
        return default_hooks.allreduce_hook(group, bucket)

    model = built_aside(job.wrap)
    model.register_comm_hook(None, doubled)
    train(job, model)


@stays_aside
def with_a_hook_on_a_node(job):
    """Only DDP keeps the node alive, and with it the hook."""
    model = built_aside(job.wrap)
    weight = model.module.last.weight
    node = torch.autograd.graph.get_gradient_edge(weight).node
    node.register_prehook(lambda grads: (2 * grads[0],))
    del node
    train(job, model)


@stays_aside
def with_a_kept_graph(job):
    model = built_aside(job.wrap)
    kept = model.module.last.weight.square().sum()
    train(job, model)
    job.log.append(kept.item())


def with_a_static_graph(job):
    train(job, built_aside(lambda: job.wrap(static_graph=True)))


@stays_aside
def with_a_weight_frozen_afterwards(job):
    model = built_aside(lambda: job.wrap(Net, find_unused_parameters=True))
    model.module.first.requires_grad_(False)
    train(job, model)
    model.module.first.requires_grad_(True)
    train(job, model)


def test_the_results_are_those_of_the_plain_run(gpus, tmp_path):
    loops = (
        *(usual, with_views_of_buckets, with_a_communication_hook),
        *(
            with_a_hook_on_a_node,
            with_a_kept_graph,
            with_a_static_graph,
            with_a_weight_frozen_afterwards,
        ),
    )
    gpus(compare_on_gpus, tmp_path, 2, cases("DDP", *loops))
