"""The generator of scripts for one GPU, which SEQSYNC_SPLIT=single gives helpers.

A seed draws a job of drawn.py without its collectives. From changes.py, it adds values and edits
with the moments at which the script changes those, state that the model writes, and patches, modes
and settings. It also adds further calls around each training call.

    python -m support.split.one_gpu FOLDER SEED...

runs the scripts of these seeds one after another. It saves what each has seen as FOLDER/SEED, and
then prints the seed.
"""

import contextlib
import dataclasses
import gc
import random
import sys
import traceback
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

import seqsync
from seqsync.torch._sharded.tensor import is_split
from support.split import changes, drawn, drivers
from support.split.changes import PLACES, STORES
from support.split.jobs import PROBES, WIDTH, Job, count, counted, error, reset_accelerate
from support.split.short import threshold

DRIVERS = "own loop", "own loop", "own loop", "accelerate", "Trainer"
BATCHES = 6
PROMPT_TOKENS = 1024  # By default, only longer samples are split.
THRESHOLDS = "", *["0", "40"] * 4  # The default needs long samples, which are slow.
WITH_COLLECTIVES = "sum before", "weight after", "gather", "barrier"
EVENTS = (
    *("dropped call", "short call", "chained call", "retained graph", "own backward", "critic"),
    *("validation", "inference", "swapped average", "copied teacher", "derivative"),
)
# These edits leave the graph of an earlier call valid, unless a checkpoint repeats its layers.
AFTER_A_CALL = {*changes.OF_STRUCTURE, changes.new_parameter} - {changes.parametrization}


@dataclasses.dataclass
class Condition:
    time: torch.Tensor
    shift: float
    generator: torch.Generator | None = None


@dataclasses.dataclass
class Output:
    sample: torch.Tensor


class Changing(drawn.Drawn):
    def __init__(self, script):
        super().__init__(script)
        self.blocks = nn.ModuleList(changes.Layer() for _ in self.blocks)
        self.activation = nn.Identity()
        self.function = torch.positive
        self.steps = []

    @property
    def device(self):
        return self.last.bias.device

    def forward(self, x, notes, condition=None):
        if condition:
            x = x + condition.time * condition.shift
        if condition and condition.generator:
            x = x + torch.randn(WIDTH, generator=condition.generator).to(x.device)
        y = super().forward(x, notes)
        count("split calls", is_split(y))
        for step in self.activation, self.function, *self.steps:
            y = step(y)
        return Output(y) if condition else y


class Call(NamedTuple):
    batch: int
    is_long: bool
    is_split: bool
    may_be_whole: bool


class Loss(drawn.Loss):
    """Adds the changes and the further calls. `seen` collects all that the runs must agree on."""

    def __init__(self, script, job, stack):
        super().__init__(script, job)
        self.stack = stack  # which ends with the script
        self.seen = []
        self.calls = []
        self.batch = -1
        self.generator = torch.Generator().manual_seed(3)
        self.writers = []
        self.edits = []
        self.average = {}
        self.copied = None
        self.second = None  # the critic

    @property
    def net(self):
        return self.job.nets[0]

    def note(self, name, x):
        self.seen.append((f"{name} in batch {self.batch}", x.detach().float().cpu().clone()))

    def __call__(self, model, x):
        self.batch += 1
        if self.batch == 0:
            self.prepare()
        self.change("before the call")
        return super().__call__(lambda x, notes: self.call(model, x, notes), x)

    def prepare(self):
        for source, site in self.script.values:
            read, write = getattr(changes, source)(self.net.blocks[0])
            write(1.0)
            getattr(changes, site)(self.net, read)
            self.writers.append(write)
        for store, use, place in self.script.stored:
            step = getattr(changes, use)(*getattr(changes, store)(), self.job.device)
            getattr(changes, place)(self.net, step)
        self.net.blocks[0].surroundings = self.script.around("a layer")
        for name in self.script.edits:
            edit = getattr(changes, name)(self.net)
            self.edits.append(self.stack.enter_context(contextlib.closing(edit)))

    def change(self, moment):
        draw = random.Random(f"{self.script.seed} {self.batch} {moment}")
        is_before = moment == "before the call"
        for write in self.writers:
            if draw.random() < (0.6 if is_before else 0.3 * self.script.writes_after_calls):
                write(draw.uniform(0.6, 1.4))
        for name, edit in zip(self.script.edits, self.edits, strict=True):
            may_follow = self.script.edits_after_calls and getattr(changes, name) in AFTER_A_CALL
            if draw.random() < (0.5 * bool(self.batch) if is_before else 0.2 * may_follow):
                next(edit)

    def call(self, model, x, notes):
        script, condition = self.script, None
        if script.argument:
            generator = self.generator if script.argument == "generator" else None
            condition = Condition(torch.rand(WIDTH, device=x.device), random.random(), generator)
        split = counted("split calls")
        surroundings = script.around("some calls") if self.batch % 3 else []
        casts = script.autocast and self.batch % 2 == 1
        with torch.autocast(x.device.type, torch.bfloat16, casts), changes.inside(surroundings):
            y = model(x, notes, condition)
        is_long = x.shape[1] > script.most_whole
        may_be_whole = any(each in changes.AGAINST_CALLS for each in surroundings)
        self.calls.append(Call(self.batch, is_long, counted("split calls") > split, may_be_whole))
        y = y.sample if condition else y
        self.note("an output", y)
        return y.float()

    def between(self, model, x, y, loss):
        event = self.script.between[self.batch]
        self.change("after the call")
        loss = super().between(model, x, y, loss)
        if event in EVENTS:
            further = getattr(self, event.replace(" ", "_"))(model, x, y)
            loss = loss if further is None else loss + further
        self.change("before the backward pass")
        return loss

    # The events between a call and its backward pass. Each may return a further loss.

    def dropped_call(self, model, x, _):
        model(x.cos(), [])

    def short_call(self, model, x, _):
        return error(model(x[:, :3], []), 1)

    def chained_call(self, model, x, y):
        return error(model(y, []), x)

    def retained_graph(self, _model, _x, y):
        y.abs().mean().backward(retain_graph=True)

    def own_backward(self, model, x, _):
        error(model(x.flip(1), []), x).backward()

    def critic(self, _model, _x, y):
        if self.second is None:
            self.second = Changing(dataclasses.replace(self.script, states=())).to(y.device)
            changes.FURTHER_MODULES.append(self.second)
        return error(self.call(self.second, y, []), 1)

    def validation(self, model, x, _, without_gradients=torch.no_grad):
        was_training = self.net.training
        self.net.eval()
        with without_gradients():
            model(x.sin(), [])
        self.net.train(was_training)

    def inference(self, model, x, y):
        self.validation(model, x, y, torch.inference_mode)

    def swapped_average(self, model, x, y):
        """As the `store`, `copy_to` and `restore` of diffusers' EMAModel."""
        weights = dict(self.net.named_parameters())
        stored = {name: p.detach().clone() for name, p in weights.items()}
        for name, p in weights.items():
            self.average[name] = self.average.get(name, p.data / 2).lerp(p.data, 0.5)
            p.data.copy_(self.average[name])
        with torch.no_grad():
            target = model(x, [])
        for name, p in weights.items():
            p.data.copy_(stored[name])
        return error(y, target)

    def copied_teacher(self, _model, x, y):
        self.copied = self.copied or changes.copy_of(self.net)
        self.copied.last.bias.data.lerp_(self.net.last.bias.data, 0.5)
        with torch.no_grad():
            target = self.call(self.copied, x, [])
        return error(y, target)

    def derivative(self, _model, _x, y):
        (grad,) = torch.autograd.grad(y.abs().mean(), self.net.last.bias, retain_graph=True)
        self.note("a derivative", grad)
        return grad.norm() * y.abs().mean()

    # The optimizer's step

    def weights(self):
        modules = nn.ModuleList([self.net, *changes.FURTHER_MODULES])
        return list(modules.parameters())

    def before_step(self, optimizer, *_):
        """Trains the weights that are newer than the optimizer, through `.data`."""
        weights = self.weights()
        grads = [p.grad.flatten() for p in weights if p.grad is not None]
        self.job.log += [p.grad is None for p in weights]
        self.note("the gradients", torch.cat([*grads, torch.zeros(1, device=self.job.device)]))
        known = {p for group in optimizer.param_groups for p in group["params"]}
        for p in weights:
            if p not in known and p.grad is not None:
                p.data -= 0.1 * p.grad
                p.grad = None


@dataclasses.dataclass
class Script(drawn.Script):
    values: Sequence[tuple[str, str]] = ()  # each with its source and its site
    edits: Sequence[str] = ()
    stored: Sequence[tuple[str, str, str]] = ()  # each with its store, its use and its place
    surroundings: Sequence[tuple[str, str]] = ()  # each with its extent
    writes_after_calls: bool = False  # and before their backward passes
    edits_after_calls: bool = False
    argument: str = ""  # what a dataclass brings to the call
    autocast: bool = False  # in every other batch

    @classmethod
    def draw(cls, seed):
        """Consecutive seeds go round the sources, edits, uses, surroundings and events."""
        draw = random.Random(f"one GPU {seed}")
        job = drawn.Script.draw(seed, draw.choice(DRIVERS))

        def some(choices, most):
            chosen = choices[seed % len(choices)], *draw.sample(choices, draw.randint(0, most - 1))
            return list(dict.fromkeys(chosen))

        # PyTorch has no derivative through a reentrant checkpoint.
        events = [x for x in some(EVENTS, 2) if not (job.reentrant and x == "derivative")]
        events += [x for x in job.between if x not in WITH_COLLECTIVES][:2]
        between = draw.choices([*events, "nothing"], k=BATCHES)
        between[draw.randrange(BATCHES)] = (*events, "nothing")[0]
        edits = [x.__name__ for x in some(changes.OF_STRUCTURE + changes.OF_WEIGHTS, 3)]
        has_checkpoints = job.reentrant is not None or "toggled_checkpoints" in edits
        return cls(
            **vars(job)
            | {"habits": [x for x in job.habits if x not in WITH_COLLECTIVES], "between": between}
            | {"threshold": draw.choice(THRESHOLDS)},
            values=[
                (x.__name__, draw.choice(changes.SITES).__name__) for x in some(changes.SOURCES, 3)
            ],
            edits=edits,
            stored=[
                tuple(x.__name__ for x in (draw.choice(STORES), use, draw.choice(PLACES)))
                for use in some(changes.USES, 3)
            ],
            surroundings=[
                (x.__name__, draw.choice(changes.extents_of(x)))
                for x in some(changes.SURROUNDINGS, 2)
            ],
            writes_after_calls=draw.random() < 0.5,
            edits_after_calls=draw.random() < 0.4 and not has_checkpoints,
            argument=draw.choice(["", "", "numbers", "numbers", "generator"]),
            autocast=draw.random() < 0.12,
        )

    @property
    def most_whole(self):
        """The tokens of the longest call that need not be split. No model splits 3 tokens."""
        return max(int(self.threshold or PROMPT_TOKENS), 3)

    def around(self, extent):
        return [getattr(changes, name) for name, x in self.surroundings if x == extent]

    def model(self):
        return Changing(self)

    def lengths(self, rank, batches):
        draw = random.Random(f"{self.seed} {rank}")
        longer = max(self.most_whole, 40) + 1
        is_long = (i == 0 or draw.random() < 0.8 for i in range(batches))
        return [draw.randint(*(longer, longer + 130) if x else (17, 40)) for x in is_long]

    def train(self, job, loss_of):
        if self.driver != "Trainer":
            drivers.own_loop(self, job, loss_of)
            return
        torch.manual_seed(0)
        job.watch(net := self.model().to(job.device))
        batches = list(map(job.batch, self.lengths(0, BATCHES)))
        drivers.train_on(job, net, batches, loss_of, gradient_accumulation_steps=self.accumulation)


def run(script, device):
    """Returns all that the script has seen, in types that another process can load."""
    reset_accelerate()
    PROBES.clear()
    changes.FURTHER_MODULES.clear()
    changes.Block.most_whole = script.most_whole
    job = Job(script.driver, device)
    with contextlib.ExitStack() as stack:
        caught = stack.enter_context(warnings.catch_warnings(record=True))
        warnings.simplefilter("always")
        stack.enter_context(threshold(script.threshold))
        loss = Loss(script, job, stack)
        stack.enter_context(register_optimizer_step_pre_hook(loss.before_step))
        with changes.inside(script.around("the script")):
            script.train(job, loss)
        state = *loss.weights(), *loss.net.buffers()
        loss.note("the weights", torch.cat([x.flatten().float() for x in state]))
    draws = [torch.rand((), device=x).item() for x in ("cpu", job.device)]
    draws += [torch.rand((), generator=x).item() for x in (loss.generator, loss.net.generator)]
    return {
        "tensors": loss.seen,
        "log": list(map(float, job.log)),
        "exact": [*draws, random.random(), np.random.rand(), loss.net.calls, counted("effects")],
        "calls": list(map(tuple, loss.calls)),
        "whole layers": counted("whole layers"),  # in either pass
        "warnings": [str(x.message) for x in caught if x.category is seqsync.SeqsyncWarning],
    }


def main(folder, *seeds):
    device = "cuda" if torch.cuda.is_available() else "cpu"
    for seed in seeds:
        try:
            with contextlib.redirect_stdout(sys.stderr):  # DeepSpeed logs as Trainer imports it.
                result = run(Script.draw(int(seed)), device)
        except Exception:
            result = {"error": traceback.format_exc()}
        torch.save(result, Path(folder, seed))
        print(seed, flush=True)
        gc.collect()
        gc.freeze()  # seqsync collects at the end of each model, and need not visit all libraries.
    gc.unfreeze()


if __name__ == "__main__":
    main(*sys.argv[1:])
