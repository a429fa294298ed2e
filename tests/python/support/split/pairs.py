"""The generator of jobs that combine two habits, which each rank has in its own micro-batches.

A seed draws the two habits, the accumulation, and for each rank and micro-batch the length and
whether each habit occurs. The job runs in the script's own loop under DDP, or in Trainer.
"""

import contextlib
import dataclasses
import itertools
import random
from collections.abc import Sequence
from typing import NamedTuple
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

from seqsync.torch._core.consistency import handshakes
from seqsync.torch._split.waiting import offers
from support.split import drivers
from support.split.jobs import WIDTH, Net, compare, count, counted, error

HABITS = (
    *("optional branch", "layer drop", "frozen after the call"),
    *("call without gradients", "call with gradients"),
    *("hook on one rank", "communication hook", "side stream"),
)
PAIRS = list(itertools.combinations(HABITS, 2))
HOOKS = "forward", "backward", "gradient", "gradient in the model", "weight"
STEPS = 4
SHORT, LONG = (17, 40), (120, 170)  # tokens


class Optional(Net):
    """Has a projector that only images use, layers that it may skip, and a layer that is unused."""

    def __init__(self):
        super().__init__(layers=3)
        self.projector = nn.Linear(WIDTH, WIDTH)
        self.unused = nn.Linear(WIDTH, WIDTH)
        self.gradient_hook = None

    def forward(self, x, image=None, drop_rate=0.0):
        x = self.first(x)
        if image is not None:
            x = torch.cat([self.projector(image), x[:, image.shape[1] :]], 1)
        first, *others = self.blocks
        of_others = counted("tokens") - counted("own tokens")
        x = first(x)
        if self.gradient_hook and x.requires_grad:
            x.register_hook(self.gradient_hook)
        is_whole = counted("tokens") - counted("own tokens") == of_others
        count("long whole calls", is_whole and x.shape[1] >= LONG[0])
        for block in others:
            if random.random() >= drop_rate:
                x = block(x)
        return self.last(x)


class Dense(Optional):
    """Uses all its weights, so DDP need not look for unused ones."""

    def __init__(self):
        super().__init__()
        del self.projector, self.unused


class MicroBatch(NamedTuple):
    tokens: int
    habits: set[str]  # that occur in it
    seed: int  # of its layer drop


def clipping(_state, bucket):
    """A communication hook that is not linear, and so needs each rank's own gradients."""
    bucket.buffer().clamp_(-0.02, 0.02)
    return default_hooks.allreduce_hook(None, bucket)


@dataclasses.dataclass
class Paired:
    """A loop for `compare`. All ranks draw the same one, and each has its own micro-batches."""

    driver: str  # "DDP" or "Trainer"
    habits: Sequence[str]
    seed: int = 0
    accumulation: int = 1
    skips_sync: bool = True  # in the script's own loop
    long_share: float = 0.3  # of the micro-batches
    hook: str = "forward"  # the kind of the hook on one rank
    all_have_hook: bool = False  # which then asks for its rank
    is_linear: bool = False  # the communication hook
    extra_comes_first: bool = False  # the call without gradients
    extra_is_separate: bool = False  # the call with gradients has a backward pass of its own

    whole = True
    warning = "other ranks do not make the call|the ranks make different uses of a sharded tensor"

    @classmethod
    def draw(cls, seed):
        """Any `len(PAIRS)` consecutive seeds have all pairs."""
        draw = random.Random(seed)
        return cls(
            draw.choice(["DDP", "Trainer"]),
            PAIRS[seed % len(PAIRS)],
            seed,
            accumulation=draw.randint(1, 4),
            skips_sync=draw.random() < 0.7,
            long_share=draw.choice([0.1, 0.3, 0.8]),
            hook=draw.choice(HOOKS),
            all_have_hook=draw.random() < 0.5,
            is_linear=draw.random() < 0.3,
            extra_comes_first=draw.random() < 0.5,
            extra_is_separate=draw.random() < 0.3,
        )

    @property
    def has_unused_weights(self):
        return not {"optional branch", "layer drop"}.isdisjoint(self.habits)

    @property
    def must_split_long_batches(self):
        """In a loop, only an average shows that a rank's further training call was an extra one."""
        has_unequal_calls = "call with gradients" in self.habits and self.driver != "Trainer"
        return not (has_unequal_calls and self.skips_sync and self.accumulation > 1)

    def micro_batches(self, rank):
        draw = random.Random(f"{self.seed} {rank}")
        for i in range(STEPS * self.accumulation):
            is_long = draw.random() < self.long_share or (i, rank) == (0, 0)
            habits = {x for x in self.habits if draw.random() < 0.4}
            yield MicroBatch(
                draw.randint(*LONG if is_long else SHORT), habits, draw.getrandbits(30)
            )

    def model(self):
        return Optional() if self.has_unused_weights else Dense()

    def __call__(self, job):
        (self.in_trainer if self.driver == "Trainer" else self.in_own_loop)(job, Loss(self, job))

    def in_own_loop(self, job, loss_of):
        with self.building_ddp(job):
            model = job.wrap(self.model, find_unused_parameters=self.has_unused_weights)
        for i, batch in enumerate(self.micro_batches(job.rank)):
            is_last = (i + 1) % self.accumulation == 0
            with job.no_sync(model, self.skips_sync and not is_last):
                loss_of(model, job.batch(batch.tokens)).backward()
            if is_last:
                loss_of.before_step()
                job.step(model)

    def in_trainer(self, job, loss_of):
        import transformers

        class Logging(transformers.TrainerCallback):
            def on_pre_optimizer_step(self, *_, **__):
                loss_of.before_step()

        torch.manual_seed(0)
        net = self.model().to(job.device)
        job.watch(net)
        batches = [job.batch(x.tokens) for x in self.micro_batches(job.rank)]
        options = {"gradient_accumulation_steps": self.accumulation}
        options["ddp_find_unused_parameters"] = self.has_unused_weights
        with self.building_ddp(job):
            drivers.train_on(job, net, batches, loss_of, [Logging], **options)

    def building_ddp(self, job):
        """Has each DDP of the block built as the habits say, also if a trainer builds it."""
        original = nn.parallel.DistributedDataParallel.__init__

        def build(ddp, *args, **kwargs):
            is_aside = "side stream" in self.habits and job.device.type == "cuda"
            with side_stream() if is_aside else contextlib.nullcontext():
                original(ddp, *args, **kwargs)
            if "communication hook" in self.habits:
                hook = default_hooks.allreduce_hook if self.is_linear else clipping
                ddp.register_comm_hook(None, hook)

        return mock.patch.object(nn.parallel.DistributedDataParallel, "__init__", build)


@contextlib.contextmanager
def side_stream():
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        yield
    torch.cuda.current_stream().wait_stream(stream)


class Loss:
    """What the script does from the start of a micro-batch to its backward pass."""

    def __init__(self, script, job):
        self.script = script
        self.job = job
        self.batches = script.micro_batches(job.rank)
        self.norms = []  # that the hook has seen
        has_hook = script.all_have_hook or script.hook == "gradient in the model" or job.rank == 0
        self.needs_hook = has_hook and "hook on one rank" in script.habits

    def __call__(self, model, x):
        (net,) = self.job.nets
        net.last.requires_grad_()
        if self.needs_hook:
            self.needs_hook = False
            add_hook(self.script.hook, net, self.norms)
        batch = next(self.batches)
        without_gradients = "call without gradients" in batch.habits
        with_gradients = "call with gradients" in batch.habits

        scale = 1
        if without_gradients and self.script.extra_comes_first:
            scale = self.confidence(model, x, batch)
        whole_calls = counted("long whole calls")
        loss = self.error_of(model, x, batch)
        count("long and whole", counted("long whole calls") - whole_calls)
        if without_gradients and not self.script.extra_comes_first:
            scale = self.confidence(model, x, batch)
        if (
            with_gradients
            and self.script.extra_is_separate
            and not model.require_backward_grad_sync
        ):
            loss.backward()
            loss = 0
            count("long extra calls", batch.tokens >= LONG[0])
        if with_gradients:
            loss = loss + self.error_of(model, x.flip(1), batch)

        if "frozen after the call" in batch.habits:
            net.last.requires_grad_(False)
        self.job.log.append((loss * scale).item())
        return loss * scale

    def error_of(self, model, x, batch):
        image = x[:, :9].cos() if "optional branch" in batch.habits else None
        drop_rate = 0.7 if "layer drop" in batch.habits else 0
        random.seed(batch.seed)  # DDP wants all calls before a backward pass to use the same layers
        return error(model(x, image, drop_rate), x)

    @torch.no_grad()
    def confidence(self, model, x, batch):
        return self.error_of(model, x, batch).sigmoid()

    def before_step(self):
        (net,) = self.job.nets
        net.last.requires_grad_()
        self.job.log += [-1 if p.grad is None else p.grad.norm().item() for p in net.parameters()]
        self.job.log += [len(self.norms), *self.norms]
        self.norms.clear()


def add_hook(kind, net, norms):
    """Adds a hook that logs the norm of an activation or of a gradient, if it runs on rank 0."""

    def log(x):
        if dist.get_rank() == 0:
            norms.append(x.detach().norm().item())

    def watch_gradient(_module, _args, y):
        if y.requires_grad:
            y.register_hook(log)

    layer = net.blocks[0].out
    if kind == "forward":
        layer.register_forward_hook(lambda _module, _args, y: log(y))
    elif kind == "backward":
        layer.register_full_backward_hook(lambda _module, _inputs, grads: log(grads[0]))
    elif kind == "gradient in the model":
        net.gradient_hook = log
    elif kind == "gradient":
        layer.register_forward_hook(watch_gradient)
    else:
        layer.weight.register_hook(log)


@contextlib.contextmanager
def noting_timers():
    """Yields a list of the waits for another rank that only a clock has ended."""
    timers = []
    post, wait = handshakes.Handshakes._post, offers._Offers._wait

    def post_and_note(self, waiting, seconds):
        if seconds >= handshakes._POST_AFTER_SECONDS[handshakes.Intent.CALL]:
            timers.append(waiting.intent.name)
        post(self, waiting, seconds)

    def wait_and_note(*arguments):
        result = wait(*arguments)
        if result and result.may_be_late:
            timers.append(result.why_alone)
        return result

    with mock.patch.object(handshakes.Handshakes, "_post", post_and_note):
        with mock.patch.object(offers._Offers, "_wait", wait_and_note):
            yield timers


def compare_pairs(value, scripts, device="cpu"):
    """Checks the weights, the logs, the waits, and with a number also which batches are split."""
    with noting_timers() as timers:
        _, runs = compare(value, [(script.driver, script) for script in scripts], device)
    assert not timers, (timers, scripts)
    for script, (split, _, _) in zip(scripts, runs, strict=True):
        if script.must_split_long_batches and value != "auto":
            # Such a call takes the partner of a later one, since one of the two must run whole.
            assert split["long and whole"] <= split.get("long extra calls", 0), script
    return sum(plain["long and whole"] for _, plain, _ in runs)
