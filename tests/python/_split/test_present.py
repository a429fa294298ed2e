"""A backward pass finds the state that its owner's script has then, as in the plain run."""

import gc
import os
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.gpus import process_group
from support.seeds import seeds_from
from support.split import present
from support.split.jobs import PROBES, Job, Net, compare, error, run
from support.split.present import (
    READERS,
    Changing,
    KeysOfTheFirstCall,
    RemovedHook,
    drawn,
    places_for,
)
from support.split.short import threshold
from support.split.variable import set_variable
from support.versions import has, needs
from torch.utils.checkpoint import checkpoint

import seqsync

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease

WRAPPERS = "DDP", *["FSDP2"] * has("torch", "2.6")


@pytest.mark.thorough
@pytest.mark.oldest
def test_all_places(launch):
    loop = Changing(
        places_for("checkpoint"), "checkpoint", ["nothing", "second call", "derivative"]
    )
    launch(compare, 2, [("DDP", loop)])


@prerelease
def test_only_a_new_closure_needs_a_replay(launch):
    def main():
        places = {x: [y for y in places_for(x) if y != "closure"] for x in READERS}
        loops = [Changing(places[x], x, ["nothing"] * 2) for x in READERS]
        loops.append(Changing(["closure"], "checkpoint", ["nothing"] * 3))
        with mock.patch(
            "seqsync.torch._split.model.hold_times.HoldTimes.are_slow", lambda _: False
        ):
            lines, _ = compare(2, [("DDP", loop) for loop in loops])
        return [x for x in lines if "repeats 1 of 2 forward passes" in x]

    (line,) = launch(main)[0]
    assert "a change of closure that cannot be sent" in line


@pytest.mark.cases(thorough=["2-2-2"])
@pytest.mark.parametrize(
    "workers, size, count",
    [(2, 2, 2), pytest.param(2, 2, 12, marks=prerelease), pytest.param(3, 3, 4, marks=prerelease)],
)
def test_drawn_changes(launch, workers, size, count):
    launch(compare, size, drawn(seeds_from(100 * count, count), WRAPPERS), workers=workers)


@pytest.mark.thorough
def test_a_hook_in_a_dropped_graph_draws_no_warning(launch):
    """The second call drops the first graph, before the ranks have the owner's large tensor."""
    launch(compare, 2, [("DDP", present.Changing(["large tensor"], "hook", ["second call"] * 2))])


@prerelease
def test_drawn_changes_in_two_groups(launch):
    launch(compare, 2, drawn(seeds_from(0, 4), WRAPPERS), workers=4)


@prerelease
@needs("torch", "2.12", "capturing sharded tensors")
def test_drawn_changes_with_compiled_layers(launch):
    launch(compare, 2, drawn(seeds_from(20, 2), WRAPPERS, compiler="aot_eager"))


@prerelease
@pytest.mark.xdist_group("frameworks")
def test_drawn_changes_with_zero(launch, with_deepspeed):
    launch(compare, 2, drawn(seeds_from(30, 3), ("ZeRO-1", "ZeRO-2", "ZeRO-3")))


def compare_on_gpus(folder, cases):
    process_group("nccl", folder)
    compare(2, cases, "cuda")


@prerelease
def test_drawn_changes_on_gpus(gpus, tmp_path):
    cases = [("DDP", present.norms_in_two_calls), ("FSDP2", KeysOfTheFirstCall(True, True))]
    gpus(compare_on_gpus, tmp_path, [*cases, *drawn(seeds_from(40, 6), WRAPPERS)])


@pytest.mark.thorough
def test_checkpointed_norms_and_hooks_get_all_their_updates(launch):
    loops = present.norms_in_two_calls, present.norms_in_a_derivative
    launch(compare, 2, [("DDP", x) for x in (*loops, present.hooks_in_several_passes)])


def test_a_checkpoint_reads_a_large_buffer_that_a_later_call_has_updated(launch):
    launch(compare, 2, [("DDP", present.large_buffer_in_two_calls)])


@pytest.mark.thorough
def test_an_expanded_attribute_equals_its_copies(launch):
    launch(compare, 2, [("DDP", present.expanded_attributes)])


@prerelease
def test_a_removed_hook_does_not_run_again(launch):
    def main():
        lines, _ = compare(2, [("DDP", RemovedHook()), ("DDP", RemovedHook(ranks=(0,)))])
        return [x for x in lines if "repeats 1 of 2 forward passes" in x]

    (line,) = launch(main)[0]  # only the second loop is replayed
    assert "blocks.0.qkv._forward_hooks" in line


@thorough
def test_a_new_hook_runs_only_in_the_recomputation(launch):
    launch(compare, 2, [("DDP", present.hook_after_the_call)])


@thorough
def test_a_checkpoint_reads_a_large_result_of_a_later_call(launch):
    launch(compare, 2, [("DDP", present.context_of_a_later_call)])


@pytest.mark.cases(thorough=["units"])
@needs("torch", "2.6", "FSDP2 on CPUs")
@pytest.mark.parametrize(
    "loops",
    [
        [KeysOfTheFirstCall(has_checkpoints=True, has_units=True)],
        pytest.param([KeysOfTheFirstCall(x, False) for x in (False, True)], marks=prerelease),
    ],
    ids=["units", "root"],
)
def test_a_second_call_reads_the_keys_of_the_first(launch, loops):
    launch(compare, 2, [("FSDP2", x) for x in loops])


def with_a_second_graph():
    def penalty(job):
        model = job.wrap(lambda: Net(layers=0))
        x = job.batch().requires_grad_()
        (slope,) = torch.autograd.grad(model(x).tanh().mean(), x, create_graph=True)
        slope.norm().backward()

    set_variable(2)
    assert run(penalty, "DDP").warnings == []
    with pytest.raises(seqsync.Error) as raised:
        run(lambda job: present.norms_in_a_derivative(job, create_graph=True), "DDP")
    return str(raised.value)


@thorough
def test_changing_state_in_a_second_graph_is_refused(launch):
    assert any("two graphs instead of one" in text for text in launch(with_a_second_graph))


class Staged(Net):
    def run_block(self, block, x):
        def layer(x):
            padding = torch.empty(1, 1, x.shape[2])  # whose leftovers must not count
            x = torch.cat([x, padding], 1)[:, :-1]
            return (block(x) * float(os.environ["STAGE"])).tanh()

        return checkpoint(layer, x, use_reentrant=False)


def stage_in_the_environment(is_derivative):
    set_variable(2)
    job = Job("DDP")
    model = job.wrap(Staged)
    os.environ["STAGE"] = "1"
    job.train(model, lambda x, _: error(model(x), x), steps=2)
    x = job.batch().requires_grad_()
    loss = job.gathered(error(model(x), x))
    with pytest.raises(seqsync.Error, match="the ranks give different values to mul at"):
        os.environ["STAGE"] = str(2 + dist.get_rank())
        torch.autograd.grad(loss, x) if is_derivative else loss.backward()


@pytest.mark.parametrize("is_derivative", [False, pytest.param(True, marks=thorough)])
def test_a_value_that_cannot_be_sent_is_refused(launch, is_derivative):
    launch(stage_in_the_environment, is_derivative)


class OfBatch(Net):
    def forward(self, batch):
        PROBES["batch"] = weakref.ref(batch["x"])
        return super().forward(batch["x"] + 1)


def what_stays_alive():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap(lambda: OfBatch(reentrant=False))
    batch = {"x": job.batch()}
    x = weakref.ref(batch["x"])
    with threshold(0):
        loss = model(batch).mean()
    del batch
    assert x() is None and PROBES["batch"]() is None, "no backward pass reads that dict"
    loss.backward()

    reading = job.wrap(lambda: present.Reading(["argument"], "checkpoint"))
    notes = {"gain": 1.0}
    notes["output"] = reading(job.batch(), notes)
    output = weakref.ref(notes["output"])
    del notes
    reading(job.batch(), {"gain": 1.0}).mean().backward()
    gc.collect()
    assert output() is None, "a call without a backward pass does not stay in memory"


@thorough
def test_following_the_arguments_keeps_no_memory(launch):
    launch(what_stays_alive)


@thorough
def test_a_replay_needs_no_state_before_the_script_sets_it(launch):
    launch(compare, 2, [(x, present.state_that_only_the_backward_pass_has) for x in WRAPPERS])
