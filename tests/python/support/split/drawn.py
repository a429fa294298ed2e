"""Draws training jobs from seeds."""

import contextlib
import dataclasses
import random

import torch
import torch.distributed as dist
from torch import nn

from support.split.jobs import WIDTH, Net, error
from support.split.short import threshold
from support.versions import has

STATES = "attribute", "variable", "generator", "statistics", "hook", "kept loss", "argument"
BETWEEN = "nothing", "nothing", "gather", "barrier", "draw", "teacher", "second call"
VARIABLES = {}
THRESHOLDS = "", "", "0", "40"


def draw_length(draw):
    return draw.randint(17, 40) if draw.random() < 0.6 else draw.randint(41, 170)


class Drawn(Net):
    def __init__(self, script):
        super().__init__(reentrant=script.reentrant)
        self.states = script.states
        self.norm = nn.BatchNorm1d(WIDTH) if "statistics" in self.states else nn.Identity()
        self.generator = torch.Generator().manual_seed(dist.get_rank())
        self.calls = 0

    def forward(self, x, notes):
        self.calls += 1
        if "variable" in self.states:
            x = x * VARIABLES["gain"]
        if "generator" in self.states:
            x = x + torch.randn(x.shape, generator=self.generator).to(x.device)
        y = super().forward(self.norm(x.mT).mT)
        if "kept loss" in self.states:
            self.balance = y.abs().mean()
        if "argument" in self.states:
            notes.append(y.square().mean())
        return y


@dataclasses.dataclass
class Script:
    """A loop. All ranks draw the same one, and each its own lengths."""

    seed: int
    wrapper: str
    reentrant: bool | None
    states: list[str]
    accumulation: int
    skips_sync: bool
    clears: str  # when
    between: list[str]  # the call and the backward pass, for each batch
    threshold: str  # SEQSYNC_SPLIT_ABOVE

    @property
    def whole(self):
        return "teacher" in self.between or self.threshold != "0"

    @classmethod
    def draw(cls, seed, wrappers):
        draw = random.Random(seed)
        wrapper = draw.choice(wrappers)
        accumulation = draw.randint(1, 3)
        between = draw.choices(BETWEEN, k=accumulation * max(2, 4 // accumulation))
        # DDP allows a reentrant checkpoint only one call, and no hook can take a graph out of one.
        states = draw.sample(STATES, draw.randint(0, 4))
        may_reenter = "second call" not in between and "hook" not in states
        reentrant = draw.choice([None, False, *[True] * may_reenter])
        clears = draw.choice(["after the step", "before the call", "after the call"])
        loop = accumulation, draw.random() < 0.5, clears, between
        return cls(seed, wrapper, reentrant, states, *loop, draw.choice(THRESHOLDS))

    def __call__(self, job):
        with threshold(self.threshold):
            self.train(job)

    def train(self, job):
        model = job.wrap(lambda: Drawn(self), self.accumulation)
        optimizer = job.optimizers[model]
        lengths = random.Random(f"{self.seed} {job.rank}")
        for i, between in enumerate(self.between):
            is_first = i % self.accumulation == 0
            is_last = (i + 1) % self.accumulation == 0
            with job.no_sync(model, self.skips_sync and not is_last):
                if is_first and self.clears == "before the call":
                    model.zero_grad()
                loss = self.loss(job, model, job.batch(draw_length(lengths)), between)
                if is_first and self.clears == "after the call":
                    model.zero_grad()
                job.backward(loss, model)
                if is_last or job.is_zero or job.wrapper == "accelerate":
                    optimizer.step()
                if is_last and self.clears == "after the step":
                    model.zero_grad()

    def loss(self, job, model, x, between):
        net = job.nets[0]
        VARIABLES["gain"] = random.uniform(0.5, 1.5)
        if "attribute" in self.states:
            net.blocks[1].strength = x[0, 0].sigmoid()
        extras = []
        with contextlib.ExitStack() as hooks:
            if "hook" in self.states:
                hook = lambda module, args, y: extras.append(y.mean())  # noqa: E731
                hooks.enter_context(net.first.register_forward_hook(hook))
            loss = error(model(x + torch.randn_like(x), extras), x)
        loss = loss + sum(extras) + getattr(net, "balance", 0)
        job.log.append(net.calls)
        job.gathered(loss, between == "gather")
        if between == "barrier":
            dist.barrier()
        if between == "draw":
            loss = loss * torch.rand((), device=x.device)
        # Under an older DDP, the plain run fails if a call overwrites statistics that a graph has.
        if between == "teacher" and ("statistics" not in self.states or has("torch", "2.12")):
            with torch.no_grad():
                teacher = error(model(x, []), x)
            loss = loss * teacher
        if between == "second call" and "statistics" not in self.states:
            loss = loss + error(model(x.flip(1), []), x)
        return loss


def drawn(seeds, wrappers):
    scripts = [Script.draw(seed, wrappers) for seed in seeds]
    return [(script.wrapper, script) for script in scripts]
