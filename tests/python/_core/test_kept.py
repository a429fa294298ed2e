"""A checkpoint keeps attention's result, with `keep_attention` or if its policy says so."""

import functools
import warnings
import weakref
from unittest import mock

import pytest
import torch
from support.core.kept import (
    CPU_KERNEL,
    HEADS,
    WIDTH,
    Model,
    forward_kernels,
    no_warning,
    plain,
    reentrant,
    selective,
    spy,
)
from support.parity import assert_close, assert_same_gradients, gradient, pair
from support.tiny_models import PACKS, packed, text, tiny
from support.versions import has, needs
from torch import nn

import seqsync.torch
from seqsync import errors
from seqsync.errors import SeqsyncWarning
from seqsync.torch._core.attention import kept
from seqsync.torch._internals import private_names

# The daemon, kernels whose results are merged, and the script's own function.
SITES = [
    {"transport": "daemon"},
    {"transport": "device", "split": "keys"},
    {"transport": "device", "split": "heads"},
]


def nested(outer, inner):
    return lambda function, *args: outer(functools.partial(inner, function), *args)


def step(model, reference, run, *inputs, between=lambda: None):
    """Compares a step with one process. Returns the forward kernels of its backward pass."""
    loss = model(*inputs, run=run)
    between()
    kernels = forward_kernels(loss.backward)
    expected = reference(*inputs)
    expected.backward()
    assert_close(loss, expected)
    assert_same_gradients(model, reference)
    model.zero_grad()
    reference.zero_grad()
    return kernels


def checkpoints(options):
    model, reference = pair(Model(), keep_attention=True, **options)
    x, context = torch.randn(1, 70, WIDTH), torch.randn(1, 5, WIDTH)
    kinds = plain, reentrant
    with no_warning():
        for run in (*kinds, *(nested(outer, inner) for outer in kinds for inner in kinds)):
            assert step(model, reference, run, x, context) == 0

        def other_plan():
            with torch.no_grad():
                model(torch.randn(2, 45, WIDTH))

        for run in kinds:
            assert step(model, reference, run, x, between=other_plan) == 0
            offloads(model, reference, run, x)
            drops_the_same_weights(options, run, x)
    for run in kinds:
        repeats_and_frees(model, reference, run, x)


def repeats_and_frees(model, reference, run, x):
    results = weakref.WeakSet()

    class Noted(kept._Result):
        def __init__(self, values):
            super().__init__(values)
            results.add(self)

    with mock.patch.object(kept, "_Result", Noted):
        loss = model(x, run=run)
    assert forward_kernels(lambda: loss.backward(retain_graph=True)) == 0
    if private_names.RETAIN_GRAPH.missing:  # so that the first pass has freed the results
        with pytest.warns(SeqsyncWarning, match="an earlier backward pass"):
            errors._issued.clear()
            loss.backward()
    else:
        assert len(results) == len(model.layers)
        assert forward_kernels(loss.backward) == 0
    assert not results  # although the loss is alive
    (2 * reference(x)).backward()
    assert_same_gradients(model, reference)
    model.zero_grad()
    reference.zero_grad()


def offloads(model, reference, run, x):
    """Like that of TRL, this offloader gives each tensor back only once."""
    moved = []

    def pack(tensor):
        moved.append([tensor.detach().contiguous()])
        return moved[-1]

    def offloaded(*args):
        with torch.autograd.graph.saved_tensors_hooks(pack, list.pop):
            return nested(run, run)(*args)

    def outputs_have_moved():
        share = x.numel() // seqsync.torch.world_size()
        large = [y for (y,) in moved if y.ndim > 2 and y.numel() > share / 2]
        assert len(large) == 2 * len(model.layers)  # the input, and the output of attention

    assert step(model, reference, offloaded, x, between=outputs_have_moved) == 0


def drops_the_same_weights(options, run, x):
    outcomes = []
    for keeps in (False, True):
        model = seqsync.torch.parallelize(Model(0.3).to(x.device), keep_attention=keeps, **options)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "seqsync: with attention dropout")
            loss = model(x, run=run)
        kernels = forward_kernels(loss.backward)
        outcomes.append((loss, gradient(model), torch.rand(1), torch.rand(1, device=x.device)))
    assert kernels == 0
    assert all(map(torch.equal, *outcomes))


def policies(options):
    model, reference = pair(Model(), **options)
    x = torch.randn(1, 70, WIDTH)
    shapes = []

    def saves_attention(context, operator, *args, **kwargs):
        if operator.name() == CPU_KERNEL:
            shapes.append(args[0].shape)
        return operator.name() == CPU_KERNEL

    assert step(model, reference, selective(saves_attention), x) == 0
    assert shapes and all(shape[2] == 70 for shape in shapes)
    step(model, reference, nested(reentrant, selective(saves_attention)), x)
    saves_products = selective([torch.ops.aten.addmm.default])
    with spy(kept, "_Result") as results:
        for run in (saves_products, plain, reentrant):
            kernels = step(model, reference, run, x)
            assert kernels > 0 or seqsync.torch.world_size() > HEADS  # a rank may have no head
    results.assert_not_called()

    model, reference = pair(Model(), keep_attention=True, **options)
    for run in (saves_products, selective(saves_attention)):
        assert step(model, reference, run, x, torch.randn(1, 5, WIDTH)) == 0


def language_model(options):
    model, reference = pair(tiny(use_cache=False), keep_attention=True, **options)
    batches = [text(2, 61, left=(9,), right=(0, 20)), *[packed(30, 7, 44)] * PACKS]
    for batch, is_reentrant in zip(batches, (False, True), strict=False):
        model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
        with no_warning(), torch.autograd.graph.save_on_cpu():
            loss = model(**batch).loss
            assert forward_kernels(loss.backward) == 0
        reference(**batch).loss.backward()
        assert_same_gradients(model, reference)


def in_a_block(options):
    """Each call of a layer begins and ends inside its checkpoint."""
    model, reference = pair(Model(), keep_attention=True, **options)
    x = torch.randn(1, 70, WIDTH)
    for run in (plain, reentrant):
        with seqsync.torch.split(model):
            loss = Model.forward(model, x, run=run)
        assert forward_kernels(loss.backward) == 0
        reference(x).backward()
        assert_same_gradients(model, reference)


def all_cases(options):
    in_a_block(options)
    checkpoints(options)
    language_model(options)
    if has("torch", "2.5"):  # which brings selective checkpoints
        policies(options)


def each_site():
    for options in SITES:
        model, reference = pair(Model(), keep_attention=True, **options)
        x, context = torch.randn(1, 70, WIDTH), torch.randn(1, 5, WIDTH)
        for run in (plain, reentrant):
            assert step(model, reference, run, x, context) == 0
        if has("torch", "2.5"):
            saves = selective([torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default])
            assert step(*pair(Model(), **options), saves, x) == 0


def test_the_backward_pass_runs_no_forward_kernel(ranks):
    ranks(each_site)


@pytest.mark.prerelease
@pytest.mark.parametrize("options", SITES, ids=["daemon", "keys", "heads"])
def test_nesting_offloading_dropout_padding_and_policies(ranks, options):
    ranks(all_cases, options)


@pytest.mark.prerelease
@pytest.mark.parametrize("workers", [1, 3])
def test_one_rank_and_more_ranks_than_heads(ranks, workers):
    ranks(each_site, workers=workers)


def what_cannot_be_kept():
    model, reference = pair(Model(), keep_attention=True)
    x, context = torch.randn(1, 70, WIDTH), torch.randn(1, 5, WIDTH)
    with (
        pytest.warns(SeqsyncWarning, match="cannot keep the result of attention") as caught,
        nn.attention.sdpa_kernel(nn.attention.SDPBackend.MATH),
    ):
        step(model, reference, plain, x, context)
    assert sum(x.category is SeqsyncWarning for x in caught) == 1

    def other_calls(layer, *args):
        def function(*args):
            if not torch.is_grad_enabled():
                layer(2 * args[0], None)
            return layer(*args)

        return reentrant(function, *args)

    with pytest.raises(seqsync.UnsupportedError, match="2 calls of attention in the forward pass"):
        model(x, run=other_calls).backward()


@pytest.mark.prerelease
def test_what_cannot_be_kept_warns_or_raises(ranks):
    ranks(what_cannot_be_kept)


def compiled():
    model, reference = pair(Model(), keep_attention=True)
    x, context = torch.randn(1, 70, WIDTH), torch.randn(1, 5, WIDTH)
    inside = torch.compile(lambda layer, *args: plain(layer, *args), backend="eager")
    assert step(model, reference, inside, x, context) == 0
    for layer in model.layers:
        layer.compile(backend="eager")
    for run in (plain, reentrant):
        assert step(model, reference, run, x, context) == 0


@pytest.mark.prerelease
@needs("torch", "2.12", "a compiled split layer")
def test_compiled_layers(ranks):
    ranks(compiled)
