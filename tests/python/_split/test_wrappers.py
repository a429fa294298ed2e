"""Each wrapper averages the gradients of all turns, as it does those of one plain call.

These are the few loops that `deploy/test` runs. test_loops.py has all of them.
"""

import os
from unittest import mock

import pytest
import torch
from support.split import loops
from support.split.jobs import Net, compare, count, counted, error, expecting
from support.versions import needs


@pytest.mark.daemon_route
def test_ddp(launch):
    """DDP averages during the last turn of the first loop, and after that of the second."""
    launch(compare, 2, [("DDP", loops.no_sync), ("DDP", loops.weights_outside_the_call)])


@pytest.mark.daemon_route
@needs("torch", "2.6", "FSDP2 on CPUs")
def test_fsdp(launch):
    launch(compare, 2, [("FSDP2", loops.sync_chosen_after_the_call)])


def accumulation_without_clipping(job):
    """Clipping would hide a wrong scale. The second step does not call `engine.backward`."""
    engine = job.wrap(accumulation=2, gradient_clipping=0)
    for i in range(4):
        loss = error(engine(job.batch()), 1)
        if i < 2:
            job.backward(loss, engine)
        else:
            loss.backward()
        engine.step()


@pytest.mark.cases(thorough=["ZeRO-2-accumulation_without_clipping"])
@pytest.mark.slow
@pytest.mark.xdist_group("frameworks")
@pytest.mark.parametrize(
    "wrapper, loop", [("ZeRO-2", accumulation_without_clipping), ("ZeRO-3", loops.denoising)]
)
def test_zero(launch, with_deepspeed, wrapper, loop):
    launch(compare, 2, [(wrapper, loop)])


def offloading(job):
    engine = job.wrap(gradient_clipping=0)
    job.train(engine, lambda x, _: error(engine(x), x))


@expecting(whole=True, warning="upgrade DeepSpeed")
def offloading_in_an_old_version(job):
    with mock.patch("deepspeed.__version__", "0.18.9"):
        offloading(job)
    assert counted("own tokens") == counted("tokens")


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.xdist_group("frameworks")
def test_offloading_keeps_the_gradients_of_all_turns_or_runs_whole(launch, with_deepspeed):
    launch(compare, 2, [("ZeRO-2 offload", x) for x in (offloading, offloading_in_an_old_version)])


def reductions_of_zero_1(job):
    engine = job.wrap(gradient_clipping=0)
    reduce_gradients = engine.optimizer.reduce_gradients

    def count_and_reduce(**options):
        count("reductions")
        reduce_gradients(**options)

    engine.optimizer.reduce_gradients = count_and_reduce
    job.train(engine, lambda x, _: error(engine(x), x))


@pytest.mark.daemon_route
@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.xdist_group("frameworks")
def test_zero_1_reduces_only_after_the_last_turn(launch, with_deepspeed):
    for _, [(split, plain, _)] in launch(compare, 2, [("ZeRO-1", reductions_of_zero_1)]):
        assert split["reductions"] == plain["reductions"] == 3


def partitions_of_gradients(job):
    engine = job.wrap(lambda: Net(layers=4), gradient_clipping=0)
    optimizer = engine.optimizer
    release = optimizer._release_ipg_buffers

    def note_partition():
        count("partitions", optimizer.grads_in_partition is not None)
        release()

    optimizer._release_ipg_buffers = note_partition
    job.train(engine, lambda x, _: error(engine(x), x))


@pytest.mark.slow
@pytest.mark.thorough
def test_turns_need_no_second_partition_in_zero_2(launch, with_deepspeed):
    for _, [(split, plain, _)] in launch(compare, 2, [("ZeRO-2", partitions_of_gradients)]):
        assert split["partitions"] == plain["partitions"] == 3


@mock.patch.dict(os.environ, SEQSYNC_SPLIT_CALLS="all", SEQSYNC_SPLIT_ABOVE="0")
def calls_without_gradients(job):
    """ZeRO-3 keeps no weight here and prefetches one, which at the end is for the backward pass."""
    zero = {"stage": 3, "reduce_bucket_size": 10000, "sub_group_size": 10000}
    zero |= {"stage3_param_persistence_threshold": 0, "stage3_prefetch_bucket_size": 1}
    engine = job.wrap(zero_optimization=zero | {"stage3_max_reuse_distance": 0})

    def loss_of(x, _):
        return error(engine(x), 1)

    job.train(engine, loss_of)
    for model in (engine, engine.module):  # Trainer validates with the latter
        loss = loss_of(job.batch(), 0)
        with torch.no_grad():
            job.log.append(model(job.batch(300)).mean().item())
        states = {p.ds_status.name for p in engine.parameters()}
        assert ("INFLIGHT" in states) == (not os.environ.get("SEQSYNC_SPLIT"))
        job.backward(loss, engine)
        job.step(engine)


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.xdist_group("frameworks")
def test_validation_leaves_no_prefetched_weights(launch, with_deepspeed):
    launch(compare, 2, [("ZeRO-3", calls_without_gradients)])
