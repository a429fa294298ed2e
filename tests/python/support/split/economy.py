"""Counts the turns and the forward passes that SEQSYNC_SPLIT=auto spends on batches that fit.

A family of models trains for 40 steps on mock GPUs without values, on sizes with a heavy tail. A
run without the variable first records what each step needs. The family then trains in two settings:

    roomy   twice the largest need is free
    tight   about a tenth of the steps do not fit whole

After the first 10 steps, a turn is *needless* if its step needs at most half of the free memory,
unless the daemon has chosen it for balance. A call makes 1 forward pass if it runs whole, and 2 in
the turns of both ranks. Any further one is *extra*.
"""

import itertools
import math
import random
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from torch import nn

from seqsync.torch._sharded.operand_check import Operands
from seqsync.torch._split.decision import agreement
from seqsync.torch._split.prediction.demand import layers_of
from support.gpus import fully_shard, join
from support.split.variable import set_variable

STEPS, WARM_UP = 40, 10
SETTINGS = "roomy", "tight"
ENVIRONMENT = mock_gpu.settings(without_values=True, longest_index=40_000) | {
    "PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"  # as the README advises
}
FAMILIES = {}


def family(build):
    """Registers a function that builds a job's models, and returns the function of its loss."""
    FAMILIES[build.__name__] = build
    return build


class Job:
    """Holds the models of one rank, and draws the sizes of its batches.

    All ranks get the same sizes, except in the variant "unequal".
    """

    def __init__(self, case):
        self.variant = case.variant
        rank = dist.get_rank() if case.variant == "unequal" else 0
        self.random = random.Random(f"{case.family} {case.seed}" + "'" * rank)
        self.step = 0
        self.trained_modules = []
        self._counters = []

    def size(self, median, most, spread=0.7, multiple=1):
        """Draws from a log-normal distribution, which is cut off as a trainer cuts its samples."""
        drawn = min(self.random.lognormvariate(math.log(median), spread), most)
        return multiple * math.ceil(drawn / multiple)

    def frozen(self, module):
        count = itertools.count().__next__  # which no turn undoes

        def count_pass(*_):
            count()

        module.register_forward_pre_hook(count_pass)
        self._counters.append(count)
        return nn.Module.to(module, torch.bfloat16).eval().requires_grad_(False)

    def trained(self, module, **options):
        self.frozen(module).train().requires_grad_(True)
        self.trained_modules.append(module)
        if self.variant == "checkpoints":
            enable = getattr(module, "enable_gradient_checkpointing", None)
            (enable or module.gradient_checkpointing_enable)()
        if self.variant == "LoRA":
            _add_lora(module)
        if self.variant != "FSDP2":
            return nn.parallel.DistributedDataParallel(module, init_sync=False, **options)
        mesh = dist.device_mesh.init_device_mesh("cuda", (dist.get_world_size(),))
        for each in *layers_of(module), module:
            fully_shard(each, mesh=mesh)
        return module

    def passes_so_far(self):
        """Returns a count for each model. This call adds one to each."""
        return [count() for count in self._counters]


def _add_lora(module):
    import peft

    linears = [
        name
        for name, x in module.named_modules()
        if isinstance(x, nn.Linear) and any(part.isdigit() for part in name.split("."))
    ]
    peft.inject_adapter_in_model(peft.LoraConfig(r=16, target_modules=linears), module)


class Step(NamedTuple):
    need: int  # its peak, above the memory that stays between steps
    kept: int
    passes: list[int]  # for each model
    is_for_balance: bool  # all its calls were predicted to fit


class Counts(NamedTuple):
    fitting: int = 0  # the counted steps that need at most half of the free memory
    needless: int = 0
    extra: int = 0
    for_balance: int = 0
    out_of_memory: int = 0
    passes: str = ""  # the most of any model and rank, for each step


class Case(NamedTuple):
    family: str
    variant: str = ""  # or FSDP2, checkpoints, LoRA, unequal, or validation in 3 of 8 steps
    seed: int = 0

    def train(self, folder, limit):
        """Runs one rank. With a `limit` of its memory in bytes, it has SEQSYNC_SPLIT=auto."""
        join(folder)
        if limit:
            set_variable("auto")
            Operands._place_of_fault = lambda *_, **__: None  # The operands have no values.
        job = Job(self)
        with torch.device("cuda"):
            loss_of = FAMILIES[self.family](job)
        weights = [p for x in job.trained_modules for p in x.parameters() if p.requires_grad]
        optimizer = torch.optim.SGD(weights, lr=0.0)
        if limit:
            torch.cuda.empty_cache()
            torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])
        return [self._step(job, number, loss_of, optimizer) for number in range(STEPS)]

    def _step(self, job, number, loss_of, optimizer):
        job.step = number
        trains = self.variant != "validation" or number % 8 < 5
        for module in job.trained_modules:
            module.train(trains)
        torch.cuda.reset_peak_memory_stats()
        before = job.passes_so_far()
        decide = mock.Mock(wraps=agreement.ranks_without_daemon)
        with mock.patch.object(agreement, "ranks_without_daemon", decide):
            with torch.set_grad_enabled(trains):
                loss = loss_of()
        if trains:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        del loss
        passes = [new - old - 1 for new, old in zip(job.passes_so_far(), before, strict=True)]
        all_fit = all(x.fits_whole for call in decide.call_args_list for x in call.args[0])
        kept = torch.cuda.memory_allocated()
        return Step(torch.cuda.max_memory_allocated() - kept, kept, passes, all_fit)

    def _run(self, gpus, limit):
        """Returns the steps of all ranks, for each step."""
        is_alone = not limit and self.variant not in ("FSDP2", "unequal")
        with tempfile.TemporaryDirectory() as folder:
            options = {"env": ENVIRONMENT, "imports": ["support.split.families"]}
            ranks = gpus(self.train, Path(folder), limit, workers=2 - is_alone, **options)
        return list(zip(*ranks, strict=True))

    def needs(self, gpus):
        """Returns the bytes that stay between the plain run's steps, and those that each adds."""
        steps = self._run(gpus, None)
        return max(x.kept for x in steps[-1]), [max(x.need for x in ranks) for ranks in steps]

    def count(self, gpus, setting, kept, needs):
        ordered = sorted(needs)
        # Two ranks must be able to hold the largest batch.
        tight = max(1.02 * ordered[-1 - STEPS // 10], 0.75 * ordered[-1])
        free = 2 * ordered[-1] if setting == "roomy" else tight
        try:
            steps = self._run(gpus, kept + free)
        except pytest.fail.Exception as failure:
            if not any(f"{x} of memory" in str(failure) for x in ("out", "short")):
                raise
            return Counts(out_of_memory=1)
        passes = [list(map(max, zip(*(x.passes for x in ranks), strict=True))) for ranks in steps]
        fitting = [i for i in range(WARM_UP, STEPS) if needs[i] <= free / 2]
        with_turns = [steps[i][0] for i in fitting if max(passes[i]) > 1]
        for_balance = sum(x.is_for_balance for x in with_turns)
        return Counts(
            fitting=len(fitting),
            needless=len(with_turns) - for_balance,
            extra=sum(max(x - 2, 0) for of_step in passes[WARM_UP:] for x in of_step),
            for_balance=for_balance,
            passes="".join(str(min(max(x), 9)) for x in passes),
        )
