"""Under a number, batches that need little of the GPU run whole, also before any long one."""

import mock_gpu
import pytest
import torch
from support.gpus import join
from support.split.auto import chosen_sizes
from support.split.variable import set_variable
from torch import nn

import seqsync.torch
from seqsync.compare.probe._fits import FitWatch
from seqsync.torch._split.calls import fitting_facts

pytestmark = pytest.mark.slow

WIDTH = 1024
GPU_MIB = 16000  # A sixteenth holds the activations of about 8,000 tokens.
GPU = mock_gpu.settings(without_values=True, memory_mib=GPU_MIB)
WHOLE, SPLIT = 1, 2


def block():
    with torch.device("cuda"):
        return nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))


class Run:
    def __init__(self, folder, repeats=1):
        join(folder)
        self.log = set_variable(2)
        layers = [block(), block()] * repeats
        self.model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.0)

    def loss(self, tokens):
        return self.model(torch.zeros(1, tokens, WIDTH, device="cuda")).mean()

    def train(self, *lengths, calls=1):
        """Returns the number of ranks for the last call of each step."""
        found = []
        for tokens in lengths:
            with chosen_sizes() as sizes:
                sum(self.loss(tokens) for _ in range(calls)).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            found.append(sizes[-1])
        return found

    def validates_whole(self, tokens):
        before = seqsync.torch.explain(self.model).batches.split
        with torch.no_grad():
            self.loss(tokens)
        return seqsync.torch.explain(self.model).batches.split == before


def _before_and_after_a_long_batch(folder):
    run = Run(folder)
    assert run.train(2000, 2000, 3000, 7000, 7000) == [SPLIT, WHOLE, WHOLE, SPLIT, WHOLE]
    assert run.validates_whole(7000)
    assert run.train(12000, 12000, 7000) == [SPLIT, SPLIT, WHOLE]
    return run.log


def test_small_batches_run_whole_and_one_line_says_so(gpus, tmp_path):
    log, _ = gpus(_before_and_after_a_long_batch, tmp_path, env=GPU)
    assert sum("1/16 of the GPU" in line for line in log) == 1


def _with_other_calls(folder):
    run = Run(folder)
    assert run.train(7000, 7000) == [SPLIT, WHOLE]
    run.model.module[0].requires_grad_(False)
    with run.model.no_sync():  # DDP would wait for the frozen weights.
        assert run.train(7000, 7000) == [SPLIT, WHOLE]
        assert run.train(7000, 7000, calls=3) == [SPLIT, SPLIT]


@pytest.mark.thorough
def test_other_trained_weights_are_measured_and_several_calls_share_the_limit(gpus, tmp_path):
    gpus(_with_other_calls, tmp_path, env=GPU)


def _from_another_line(folder):
    run = Run(folder)
    assert run.train(2000, 2000) == [SPLIT, WHOLE]
    with chosen_sizes() as sizes:
        run.model(torch.zeros(1, 2000, WIDTH, device="cuda")).mean().backward()
    assert sizes == [SPLIT]


@pytest.mark.thorough
def test_a_call_from_another_line_is_measured(gpus, tmp_path):
    """It may select other layers, with an argument such as mode="rollout"."""
    gpus(_from_another_line, tmp_path, env=GPU)


def _with_a_teacher(folder):
    run = Run(folder, repeats=45)  # so that its peak is at the end of the forward pass
    teacher = nn.parallel.DistributedDataParallel(nn.Sequential(block(), block())).eval()
    for _ in range(3):
        loss = run.loss(1400)
        with torch.no_grad():
            teacher(torch.zeros(1, 6000, WIDTH, device="cuda"))
        loss.backward()
        run.optimizer.zero_grad()
    return seqsync.torch.explain(teacher).batches.split


@pytest.mark.thorough
def test_a_small_teacher_takes_turns_at_the_peak_of_a_long_student(gpus, tmp_path):
    assert gpus(_with_a_teacher, tmp_path, env=GPU) == [3 * 2] * 2  # all batches of both ranks


def _on_a_full_gpu(folder):
    run = Run(folder)

    def need_of_step(size):
        torch.cuda.reset_peak_memory_stats()
        assert run.train(7000) == [size]
        return torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()

    in_turns, whole = need_of_step(SPLIT), need_of_step(WHOLE)
    torch.cuda.empty_cache()
    left = whole - (1 << 20)
    assert in_turns < left
    _held = torch.empty(torch.cuda.mem_get_info()[0] - left, dtype=torch.uint8, device="cuda")
    need_of_step(SPLIT)


@pytest.mark.thorough
def test_a_small_batch_takes_turns_where_a_whole_call_would_not_fit(gpus, tmp_path):
    gpus(
        _on_a_full_gpu, tmp_path, env=GPU | {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
    )


def _compared(folder):
    FitWatch().install(fitting_facts)
    return Run(folder).train(2000, 2000)


@pytest.mark.thorough
def test_a_comparison_splits_small_batches(gpus, tmp_path):
    assert gpus(_compared, tmp_path, env=GPU) == [[SPLIT, SPLIT]] * 2
