"""Teachers, encoders, critics and sampling have their plain results beside a split model."""

import pytest
import torch.distributed as dist
from support.split import beside
from support.split.jobs import Job
from support.split.variable import set_variable
from support.versions import needs

import seqsync.torch

TOLERANCE = 1e-4  # of the relative error of each result


class KeepingJob(Job):
    """This job keeps whole results, and has a store that belongs to no process group."""

    def __init__(self, wrapper, path):
        super().__init__(wrapper)
        self.results = []
        self.store = dist.FileStore(str(path), -1)


def run(loop, wrapper, path):
    job = KeepingJob(wrapper, path)
    loop(job)
    job.results.append(job.change_of_weights())
    dist.barrier()
    return job


def compare_results(loop, wrapper, folder):
    plain = run(loop, wrapper, folder / "plain")
    set_variable(2)
    split = run(loop, wrapper, folder / "split")
    assert seqsync.torch.explain(split.nets[0]).split_calls > 0
    assert split.log == pytest.approx(plain.log, rel=TOLERANCE)
    for actual, expected in zip(split.results, plain.results, strict=True):
        assert (actual - expected).norm() < TOLERANCE * expected.norm()


@pytest.mark.cases(thorough=["teacher_and_copies"])
@pytest.mark.cases(
    prerelease=[
        "a_new_copy_in_each_step",
        "vae_and_text_encoder",
        "teacher_differs_in_one_row",
        "critic_is_called_in_some_steps",
        "decoding_from_the_default_cache",
        "compiled_teacher_and_critic",
        "compiled_long_teacher",
    ]
)
@pytest.mark.parametrize(
    "loop", [*beside.USUAL, *(pytest.param(x, marks=pytest.mark.thorough) for x in beside.RARE)]
)
def test_ddp(launch, tmp_path, loop):
    launch(compare_results, loop, "DDP", tmp_path)


@pytest.mark.thorough
@needs("torch", "2.6", "FSDP2 on CPUs")
def test_fsdp(launch, tmp_path):
    launch(compare_results, beside.evaluation_would_fail_in_a_turn, "FSDP2", tmp_path)
