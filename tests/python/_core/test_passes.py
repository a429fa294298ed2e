"""Any order of forward and backward passes gives one process's gradients and leaks nothing."""

import contextlib
import ctypes
import functools
import gc
import itertools
import os
import weakref

import pytest
import torch
from support.core.stacks import Whole, checkpointed, rows, stacks
from support.parity import assert_close, assert_same_gradients, gradient, pair
from support.tiny_models import compare, text, tiny
from support.versions import has
from torch import nn
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from seqsync import _c
from seqsync.torch import Context, Mask
from seqsync.torch._core.attention import host
from seqsync.torch._core.averaging import gradients as _gradients
from seqsync.torch._core.call import Call
from seqsync.torch._core.step_state import StepState

CHECKPOINTS = (None, True, False)  # none, or use_reentrant


def set_checkpoints(model, reentrant):
    if reentrant is None:
        model.gradient_checkpointing_disable()
    else:
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})


def same(model, reference, script):
    """Runs `script` on both, and compares the gradients."""
    for m in (model, reference):
        m.zero_grad()
        script(m)
    assert_same_gradients(model, reference)


def fail(_):
    raise MemoryError


def explicit_orders(model, reference, reentrant):
    a, b = rows(70, 9), rows(33)

    def preference(m):
        (m(*a, reentrant) - m(*b, reentrant)).sigmoid().backward()

    def first_in_first_out(m):
        for loss in [m(*x, reentrant) for x in (a, b, a)]:
            loss.backward()

    def other_plan_for_the_same_batch(m):
        loss = m(*a, reentrant, "measured")
        with torch.no_grad():
            m(*b, placement="contiguous")
            m(*a, placement="whole")
        loss.backward()

    def new_layer(m):
        loss = m(*a, reentrant, "auto")
        (loss * m(*a, reentrant, "auto", mask=Mask.window(4))).backward()

    def twice(m):
        loss = m(*a, reentrant)
        loss.backward(retain_graph=True)
        (loss * m(*b, reentrant)).backward()

    def without_sync(m):
        losses = [m(*x, reentrant) for x in (a, b, a)]
        with m.context.no_sync() if m.context else contextlib.nullcontext():
            (losses[0] * losses[1]).backward()
        losses[2].backward()

    def after_a_failed_pass(m):
        x = b[0] * 1
        x.register_hook(fail)
        loss, failing = m(*a, reentrant), m(x, b[1], reentrant)
        with pytest.raises(MemoryError):
            failing.backward()
        m.zero_grad()
        loss.backward()

    def shared_keys(m):
        with m.step(a[1]) as step:
            y = step.shard(a[0])
            _, k, v = m.blocks[0].heads(y)
            for block in m.blocks:

                def layer(y, k, v, block=block):
                    return block(y, lambda q, *_: step.attention(q, k, v))

                y = checkpointed(layer, reentrant)(y, k, v)
            step.mean(y.square()).backward()

    for script in (
        *(preference, first_in_first_out, other_plan_for_the_same_batch, new_layer, twice),
        *(without_sync, after_a_failed_pass, shared_keys),
    ):
        same(model, reference, script)


def explicit(paths):
    _gradients.BUCKET_BYTES = 2048
    for path, reentrant in zip(paths, itertools.cycle(CHECKPOINTS)):
        os.environ["SEQSYNC_STAGING"] = str(int(path == "staged"))
        model, reference = stacks(split="auto" if path == "staged" else path)
        explicit_orders(model, reference, reentrant)
        a, b, grads = rows(70, 9), rows(33), []
        for kind in CHECKPOINTS:
            torch.manual_seed(1)
            model.zero_grad()
            (model(*a, kind, dropout=0.3) * model(*b, kind, dropout=0.3)).backward()
            grads.append(gradient(model))
            assert_close(grads[-1], grads[0])
        model.context.close()


@pytest.mark.prerelease
@pytest.mark.slow
def test_explicit_steps_in_any_order(ranks):
    ranks(explicit, ["keys", "heads", "queries", "staged"], nodes=2, workers=3)


def changes_between_passes():
    _gradients.BUCKET_BYTES = 2048
    model, reference = stacks()
    a, b = rows(70, 9), rows(33)

    def frozen_for_one_pass(m):
        loss = m(*a)
        m.blocks[1].requires_grad_(False)
        other = m(*b)
        m.requires_grad_(True)
        (loss * other).backward()

    same(model, reference, frozen_for_one_pass)

    # The planner may give a batch another layout when it plans it again.
    def other_layout(m):
        loss = m(*a, False, "zigzag")
        if m.context:
            step = m.context.runtime.latest_step
            step.state.batch = type(step.state.batch)(
                **vars(step.state.batch) | {"placement": "contiguous"}
            )
        loss.backward()
        assert not m.context or not all(
            map(
                torch.equal,
                step.state.layout.order.split(step.state.layout.counts),
                (current := m.context.runtime.jobs.current.layout).order.split(current.counts),
            )
        )

    same(model, reference, other_layout)

    def whole_step(m):
        (checkpoint(m, *a, use_reentrant=True) * m(*b, True)).backward()

    same(model, reference, whole_step)
    with pytest.raises(seqsync.UnsupportedError, match="whole model or step needs use_reentrant"):
        checkpoint(model, *a, use_reentrant=False).backward()

    def dropping(x):
        with model.step(a[1]) as step, model.context.local_rng():
            return step.sum(torch.dropout(step.shard(x), 0.5, True))

    with pytest.raises(seqsync.UnsupportedError, match="cannot repeat its dropout"):
        checkpoint(dropping, a[0], use_reentrant=True).backward()
    same(model, reference, lambda m: m(*a).backward())


def test_changes_between_the_passes(ranks):
    ranks(changes_between_passes, nodes=2, workers=3)


def parallelized():
    _gradients.BUCKET_BYTES = 4096
    model, reference = pair(tiny("qwen2"))
    teachers = dict(zip((model, reference), pair(tiny(hidden_size=16)), strict=True))
    a, b, c = text(2, 40, left=(0, 5)), text(1, 61), text(1, 9)
    embeddings = torch.randn(1, 61, 32, requires_grad=True)

    def preference(m):
        chosen, rejected = m(**a).loss, m(**b).logits.log_softmax(2)[..., 0].mean()
        with torch.no_grad():
            baseline = m(**c).loss
        (chosen - rejected - baseline).sigmoid().backward()

    def distillation(m):
        logits = m(**b).logits
        (logits - teachers[m](**b).logits).square().mean().backward(retain_graph=True)
        with torch.no_grad():
            target = teachers[m](**b).logits
        (logits * target).mean().backward()

    def with_an_unsplit_call(m):
        before = m(**b).loss
        with seqsync.torch.unsplit(m) if m is model else contextlib.nullcontext():
            whole = m(**b).loss
        (before * whole * m(**a).loss).backward()

    def whole_model(m):
        loss = checkpoint(
            lambda x: m(inputs_embeds=x, labels=b["labels"]).loss, embeddings, use_reentrant=True
        )
        (loss * m(**a).loss).backward()

    for reentrant in CHECKPOINTS:
        set_checkpoints(model, reentrant)
        for script in (preference, distillation, with_an_unsplit_call, whole_model):
            same(model, reference, script)
    assert_same_gradients(*teachers.values())
    if has("torch", "2.5"):  # which brings selective checkpointing
        saved = [torch.ops.aten.mm.default, torch.ops.aten.cat.default]
        contexts = torch.utils.checkpoint.create_selective_checkpoint_contexts
        selective = functools.partial(contexts, saved)
        model.gradient_checkpointing_enable({"use_reentrant": False, "context_fn": selective})
        same(model, reference, preference)
    with pytest.raises(seqsync.UnsupportedError, match="whole model or step needs use_reentrant"):
        checkpoint(model, **b, use_reentrant=False).loss.backward()
    for m in (model, reference):
        m.zero_grad()
    compare(model, reference, a)

    grads = []
    for reentrant in CHECKPOINTS:
        model = tiny("gpt2", attn_pdrop=0.2, resid_pdrop=0.2, embd_pdrop=0.2)
        set_checkpoints(seqsync.torch.parallelize(model), reentrant)
        preference(model)
        grads.append(gradient(model))
        assert_close(grads[-1], grads[0])
    for call in (functools.partial(checkpoint, use_reentrant=True), lambda f, x: f(x)):
        model.zero_grad()
        torch.manual_seed(0)
        call(lambda x: model(inputs_embeds=x, labels=b["labels"]).loss, embeddings).backward()
        grads.append(gradient(model))
    assert_close(*grads[-2:])


@pytest.mark.prerelease
@pytest.mark.oldest
@pytest.mark.slow
def test_model_calls_in_any_order(ranks):
    ranks(parallelized, nodes=2, workers=3)


def left_padding_with_dropout():
    """On PyTorch 2.4, transformers lets padded queries see all keys when it builds the mask."""
    batch = text(2, 40, left=(0, 5))
    grads = []
    for reentrant in CHECKPOINTS:
        model = tiny(attention_dropout=0.2)
        set_checkpoints(seqsync.torch.parallelize(model), reentrant)
        model(**batch).loss.backward()
        grads.append(gradient(model))
        assert_close(grads[-1], grads[0])


@pytest.mark.oldest
def test_a_checkpoint_repeats_attention_on_the_same_route(ranks):
    ranks(left_padding_with_dropout)


def gradient_after(use, kind, reentrant):
    """A hook passes the mask to `use`, after all layers have run on its description."""
    model = tiny(kind, attention_dropout=0.2)
    layers = next(x for x in model.modules() if isinstance(x, nn.ModuleList))
    masks = []
    layers[0].register_forward_pre_hook(
        lambda _, args, kwargs: masks.append(kwargs["attention_mask"]), with_kwargs=True
    )
    model.base_model.register_forward_hook(lambda *_: use(masks[0]))
    set_checkpoints(seqsync.torch.parallelize(model), reentrant)
    model(**text(2, 40, right=(0, 5))).loss.backward()
    return gradient(model)


def read(mask):
    assert mask.float().clamp(-1, 1).sum().isfinite()


def clear(mask):
    mask.zero_()


def mask_that_is_built_late(kind):
    expected, *others = (gradient_after(read, kind, reentrant) for reentrant in CHECKPOINTS)
    for actual in others:
        assert_close(actual, expected)


@pytest.mark.parametrize("kind", ["llama", "bloom", "mpt"])
def test_so_it_does_if_later_code_builds_the_mask(ranks, kind):
    ranks(mask_that_is_built_late, kind)


def mask_that_is_changed_late(reentrant):
    with pytest.raises(seqsync.UnsupportedError, match="mask of BloomAttention has changed"):
        gradient_after(clear, "bloom", reentrant)


@pytest.mark.parametrize("reentrant", [True, False])
def test_alibi_refuses_a_mask_that_later_code_changes(ranks, reentrant):
    ranks(mask_that_is_changed_late, reentrant)


def many_calls():
    context = Context(nn.Module())
    x = torch.randn(4, 1, 2, requires_grad=True)
    with context.step(4, Mask.causal()) as step:
        y = step.shard(x)
        first = step.attention(y, y, y)
        with torch.no_grad():
            assert all(step.attention(y, y, y).equal(first) for _ in range(4096))
        step.mean((first + step.attention(y, y, y)) / 2).backward()
    assert_close(x.grad, torch.autograd.grad(Whole([4]).attention(x, x, x).mean(), x)[0])


@pytest.mark.prerelease
@pytest.mark.slow
def test_more_calls_in_a_step_than_a_job_has_layers(ranks):
    ranks(many_calls)


def shared_bytes(context):
    counters, session = _c.SessionCounters(), context.runtime.jobs.current.session
    session.query("session_counters", session, ctypes.byref(counters))
    return counters.shared_bytes


def live():
    """The numbers of tensors, steps and calls, including those in uncollected cycles."""
    kinds = [type(x) for x in gc.get_objects()]
    return [
        sum(issubclass(kind, base) for kind in kinds) for base in (torch.Tensor, StepState, Call)
    ]


def memory():
    batch, sizes = rows(600), []
    for depth in (4, 32):
        model, _ = stacks(depth, split="keys")
        model.requires_grad_(False)  # gradient buckets do grow with the layers
        for _ in range(2):
            model(*batch, False).backward()
        sizes.append(shared_bytes(model.context))
        model.context.close()
    assert 0 < sizes[1] <= 1.25 * sizes[0], sizes

    model, keys, forward = (
        seqsync.torch.parallelize(tiny()),
        [],
        host.HostAttention.forward,
    )

    def recording(ctx, q, k, v, *rest):
        keys.extend(weakref.ref(x.untyped_storage()) for x in (k, v))
        return forward(ctx, q, k, v, *rest)

    host.HostAttention.forward = staticmethod(recording)
    a, b = text(2, 30, right=(4,)), text(1, 20)
    model(**a).loss.backward()
    gc.collect()
    gc.freeze()
    gc.disable()
    for reentrant in CHECKPOINTS:
        set_checkpoints(model, reentrant)
        counts = []
        for _ in range(3):
            keys.clear()
            with torch.no_grad():
                logits = model(**b).logits + 0
            assert keys and not any(key() is not None for key in keys)
            outputs = model(**a)
            assert any(key() is not None for key in keys) == (reentrant is None)
            (outputs.loss * model(**b).logits.mul(logits).mean()).backward()
            assert not any(key() is not None for key in keys)
            model(**a)  # whose backward pass never comes
            counts.append([*live(), shared_bytes(model._seqsync.context)])
        assert counts[1] == counts[2], (reentrant, counts)
    return sizes


@pytest.mark.prerelease
@pytest.mark.oldest
def test_keys_are_freed_and_nothing_leaks(ranks):
    print("shared bytes with 4 and 32 layers:", ranks(memory, nodes=2, workers=2)[0])
