"""The generator of drawn jobs.

A seed draws a driver, the model's hidden state, the habits of the loss, the loop and the lengths.
The driver is a wrapper in the script's own loop, or a framework that has the loop.
"""

import contextlib
import dataclasses
import random
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import nn

from support.split import drivers
from support.split.jobs import PROBES, WIDTH, Net, count, counted, error, own_rank
from support.split.short import threshold
from support.versions import has

STATES = "attribute", "variable", "generator", "statistics", "hook", "kept loss", "argument"
HABITS = "counts", "sum before", "weight after", "queue", "teacher"
BETWEEN = "nothing", "nothing", "gather", "barrier", "draw", "own teacher", "second call"
CLEARS = "after the step", "before the call", "after the call"
THRESHOLDS = "", "", "0", "40"
LONGEST = 170
VARIABLES = {}


class Drawn(Net):
    def __init__(self, script):
        super().__init__(reentrant=script.reentrant)
        self.states = script.states
        self.norm = nn.BatchNorm1d(WIDTH) if "statistics" in self.states else nn.Identity()
        self.generator = torch.Generator().manual_seed(own_rank())
        self.calls = 0
        self.most_whole = int(script.threshold or LONGEST // 2)  # tokens, on 2 ranks

    def run_block(self, block, x):
        of_others = counted("tokens") - counted("own tokens")
        y = super().run_block(block, x)
        is_whole = counted("tokens") - counted("own tokens") == of_others
        if is_whole and torch.is_grad_enabled() and x.shape[1] > self.most_whole:
            count("long and whole")
        return y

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


@contextlib.contextmanager
def as_teacher():
    """Such a call runs whole if it fits, so its tokens do not count in the share that is split."""
    before = dict(PROBES)
    with torch.no_grad():
        yield
    PROBES.update(before)


class Loss:
    """What the script does from the start of a batch to its backward pass."""

    def __init__(self, script, job):
        self.script = script
        self.job = job
        self.batches = 0
        self.tokens = 0
        self.earlier = torch.zeros(WIDTH, device=job.device)
        torch.manual_seed(7)
        self.teacher = Net().to(job.device).eval()
        VARIABLES["gain"] = 1.0

    def __call__(self, model, x):
        habits = self.script.habits
        scale = torch.tensor(float(x.shape[1]), device=x.device)
        if "counts" in habits:
            self.tokens += x.shape[1]
            self.job.log.append(self.tokens)
        if "sum before" in habits:
            dist.all_reduce(scale)

        y, extras = self.call_with_states(model, x)
        loss = error(y, x + self.earlier) * x.shape[1] / scale + extras
        loss = self.between(model, x, y, loss)

        if "queue" in habits:
            self.earlier = y.detach().mean((0, 1))
        if "teacher" in habits:
            with as_teacher():
                target = self.teacher(x)
            loss = loss + error(y, target)
        if "weight after" in habits:
            largest = loss.detach().clone()
            dist.all_reduce(largest, dist.ReduceOp.MAX)
            loss = loss * loss.detach() / largest
        self.job.log.append(loss.item())
        return loss

    def call_with_states(self, model, x):
        """Returns the output, and the sum of the losses that the call has left elsewhere."""
        (net,) = self.job.nets
        VARIABLES["gain"] = random.uniform(0.5, 1.5)
        if "attribute" in self.script.states:
            net.blocks[1].strength = x[0, 0].sigmoid()
        extras = []
        with contextlib.ExitStack() as hooks:
            if "hook" in self.script.states:
                hook = lambda module, args, y: extras.append(y.mean())  # noqa: E731
                hooks.enter_context(net.first.register_forward_hook(hook))
            y = model(x + torch.randn_like(x), extras)
        self.job.log.append(net.calls)
        return y, sum(extras) + getattr(net, "balance", 0)

    def between(self, model, x, y, loss):
        """Does what this batch has between its call and its backward pass."""
        event = self.script.between[self.batches % len(self.script.between)]
        self.batches += 1
        has_statistics = "statistics" in self.script.states
        self.job.gathered(loss, event == "gather")
        if event == "barrier":
            dist.barrier()
        if event == "draw":
            loss = loss * torch.rand((), device=x.device)
        # Under an older DDP, the plain run fails if a call overwrites statistics that a graph has.
        if event == "own teacher" and (not has_statistics or has("torch", "2.12")):
            with as_teacher():
                weight = error(model(x, []), x)
            loss = loss * weight
        if event == "second call" and not has_statistics:
            loss = loss + error(model(x.flip(1), []), y)
        return loss


@dataclasses.dataclass
class Script:
    """A loop for `compare`. All ranks draw the same one, and each has its own lengths."""

    driver: str
    seed: int = 0
    reentrant: bool | None = None  # None stands for no checkpoints
    states: Sequence[str] = ()
    habits: Sequence[str] = ()
    between: Sequence[str] = ("nothing",)  # the call and the backward pass, for each batch
    accumulation: int = 1
    skips_sync: bool = False  # in the script's own loop
    clears: str = "after the step"  # in the script's own loop
    has_own_step: bool = False  # in a framework, the script runs the backward pass itself
    threshold: str = ""  # SEQSYNC_SPLIT_ABOVE

    @classmethod
    def draw(cls, seed, driver):
        draw = random.Random(seed)
        accumulation = draw.randint(1, 3)
        between = draw.choices(BETWEEN, k=accumulation * max(2, 4 // accumulation))
        states = draw.sample(STATES, draw.randint(0, 4))
        # DDP allows a reentrant checkpoint only one call, and no hook can take a graph out of one.
        may_reenter = "second call" not in between and "hook" not in states
        return cls(
            driver,
            seed,
            reentrant=draw.choice([None, False, *[True] * may_reenter]),
            states=states,
            habits=draw.sample(HABITS, draw.randint(0, 3)),
            between=between,
            accumulation=accumulation,
            skips_sync=draw.random() < 0.5,
            clears=draw.choice(CLEARS),
            has_own_step=draw.random() < 0.5,
            threshold=draw.choice(THRESHOLDS),
        )

    @property
    def whole(self):
        """Whether some calls may run whole."""
        return self.threshold != "0" or self.driver in drivers.FRAMEWORKS

    def model(self):
        return Drawn(self)

    def lengths(self, rank, batches):
        draw = random.Random(f"{self.seed} {rank}")
        ranges = [(17, 40) if draw.random() < 0.6 else (41, LONGEST) for _ in range(batches)]
        return [draw.randint(*each) for each in ranges]

    def lengths_by_position(self, rank, ranks):
        draw = random.Random(f"{self.seed} {rank}")
        for step, position in enumerate([0, *range(self.accumulation), None]):
            for i in range(self.accumulation):
                is_long = i == position and rank == step % ranks
                yield LONGEST if is_long else draw.randint(17, 40)

    def __call__(self, job):
        train = drivers.FRAMEWORKS.get(self.driver, drivers.own_loop)
        with threshold(self.threshold):
            train(self, job, Loss(self, job))


def drawn(seeds, names, **fixed):
    """Cases for `compare`. The seeds go round the drivers in `names`."""
    scripts = [Script.draw(seed, names[seed % len(names)]) for seed in seeds]
    return [(script.driver, dataclasses.replace(script, **fixed)) for script in scripts]
