"""Loops with long and short batches. Each notes the lengths of every step's forward passes."""

import contextlib
import io
import os
from unittest import mock

import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

import seqsync.torch
from support.split.jobs import PROBES, WIDTH, Block, Net, error, expecting

LONG = 200
# For each step, the tokens of ranks 0 to 3.
STEPS = [
    (LONG, 30, 20, LONG),
    (20, 30, 40, 25),
    (30, LONG, 20, 25),
    (LONG, 150, 25, 20),
    (35, 20, 20, 30),
]


def threshold(tokens):
    return mock.patch.dict(os.environ, SEQSYNC_SPLIT_ABOVE=str(tokens))


def note_pass(y):
    """A split pass has a negative length."""
    is_split = seqsync.torch.local_part(y).shape != y.shape
    globals()["PROBES"]["steps"][-1].append(-y.shape[1] if is_split else y.shape[1])


def each_step(job, steps=STEPS):
    PROBES["steps"] = []
    for lengths in steps:
        PROBES["steps"].append([])
        yield lengths[job.rank]


class Noted(Net):
    def forward(self, x):
        y = super().forward(x)
        note_pass(y)
        return y


@expecting(whole=True)
def mixed(job, between=lambda job, loss: loss):
    model = job.wrap(Noted)
    for tokens in each_step(job):
        x = job.batch(tokens)
        job.backward(between(job, error(model(x), x)), model)
        job.step(model)
    if "_seqsync" in vars(job.nets[0]):
        with contextlib.redirect_stdout(io.StringIO()) as text:
            PROBES["batches"] = tuple(seqsync.torch.explain(model).batches)
        PROBES["explanation"] = text.getvalue()


@expecting(whole=True)
def mixed_in_a_replay(job):
    mixed(job, lambda job, loss: job.gathered(loss))


@expecting(whole=True)
def mixed_with_threshold(job):
    model = job.wrap(Noted)
    with threshold(160):
        for tokens in each_step(job, STEPS[1:]):
            x = job.batch(tokens)
            job.backward(error(model(x), x), model)
            job.step(model)


@expecting(whole=True)
def two_calls(job):
    """Before one backward pass, a long call follows a short one, and a short one a long one."""
    model = job.wrap()
    for first, second in ((LONG, LONG), (20, LONG), (LONG, 20), (20, 30)):
        x, y = job.batch(first - job.rank), job.batch(second if job.rank else 25)
        job.backward(error(model(x), x) + error(model(y), y), model)
        job.step(model)


@expecting(whole=True)
def derivative(job):
    """The loss has a gradient in it, which leads back through the inputs."""
    model = job.wrap()
    for tokens in each_step(job):
        x = job.batch(tokens).requires_grad_()
        y = model(x)
        (slope,) = torch.autograd.grad(y.sum(), x, retain_graph=True)
        job.backward(error(y, slope), model)
        job.log.append(x.grad.norm().item())
        job.step(model)


@expecting(whole=True)
def two_backward_passes(job):
    """That of a short call comes while the ranks would wait in a long one. It is not for DDP."""
    model = job.wrap()
    for first in (LONG, LONG, LONG, 20):
        if first == LONG:
            job.backward(error(model(job.batch(first)), 1), model)
        else:
            losses = [error(model(job.batch(tokens)), 1) for tokens in (first, LONG)]
            for loss in losses:
                job.backward(loss, model)
        job.step(model)


class AddsLoss(torch.autograd.Function):
    """As DeepSeek adds the loss that balances its experts."""

    @staticmethod
    def forward(ctx, x, loss):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad, grad.new_ones(())


@expecting(whole=True)
def loss_in_the_backward_pass(job):
    class Balanced(Net):
        def forward(self, x):
            y = super().forward(x)
            return AddsLoss.apply(y, 0.1 * y.square().mean())

    model = job.wrap(Balanced)
    for tokens in each_step(job, STEPS[:3]):
        job.backward(error(model(job.batch(tokens)), 1), model)
        job.step(model)


class WithPrompt(Net):
    def __init__(self):
        super().__init__()
        self.prompt = nn.Linear(64 * WIDTH, WIDTH)

    def forward(self, x, prompt, mask):
        y = super().forward(x + self.prompt(prompt).mean() + mask.mean())
        note_pass(y)
        return y


@expecting(whole=True)
def long_prompt_and_mask(job):
    """By their bytes, the last batch would be short and the one before it long."""
    model = job.wrap(WithPrompt)
    prompts = iter([40, 40, 1])
    for tokens in each_step(job, [(LONG, 150), (20, 30), (LONG, LONG)]):
        x = job.batch(tokens)
        prompt = torch.randn(1, next(prompts), 64 * WIDTH, device=job.device)
        job.backward(error(model(x, prompt, torch.rand(1, tokens, tokens).to(x)), x), model)
        job.step(model)


class LanguageModel(nn.Module):
    def __init__(self, classes=4096):
        super().__init__()
        self.embedding = nn.Embedding(classes, WIDTH)
        self.blocks = nn.ModuleList([Block()])
        self.head = nn.Linear(WIDTH, classes)

    def forward(self, ids):
        logits = 30 * self.head(self.blocks[0](self.embedding(ids))).div(30).tanh()
        loss = F.cross_entropy(logits.flatten(0, 1), ids.flatten())
        globals()["PROBES"]["steps"][-1].append(type(logits).__name__)
        return loss, logits


@expecting(whole=True)
def language_model(job, **options):
    """Its logits outweigh its layers. One loss is inside the model, and one outside."""
    model = job.wrap(LanguageModel, **options)
    for tokens in each_step(job):
        ids = torch.randint(4096, (1, tokens), device=job.device)
        loss, logits = model(ids)
        job.backward(loss + F.cross_entropy(logits[0, :-1], ids[0, 1:]), model)
        job.step(model)


@expecting(whole=True)
def unclipped_language_model(job):
    """Compares the weights under ZeRO. With its clipping, they change so little that one weight's
    last bit exceeds the tolerance."""
    language_model(job, gradient_clipping=0.0)


@expecting(whole=True)
def updates_of_language_model(job):
    """Compares SGD's updates with ZeRO's clipping, before they are rounded into the weights."""
    updates = []

    def note_update(optimizer, *_):
        for group in optimizer.param_groups:
            updates.extend(-group["lr"] * p.grad.flatten() for p in group["params"])

    with register_optimizer_step_post_hook(note_update):
        language_model(job)
    job.change_of_weights = lambda: torch.cat(updates)


LOOPS = (
    *(mixed, mixed_in_a_replay, mixed_with_threshold, two_calls),
    *(loss_in_the_backward_pass, language_model),
)
