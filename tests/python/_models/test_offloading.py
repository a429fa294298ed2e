"""What saves memory in one process does so after `parallelize`: offloading and block swapping."""

import concurrent.futures
import contextlib
import functools
import io
import types
import warnings

import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair
from torch import nn
from torch.autograd import Function
from torch.autograd.graph import saved_tensors_hooks
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from seqsync.torch import explain, local_part, rank, register_rule, world_size

TOKENS, WIDTH = 96, 32  # a narrower output would be gathered


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)

    def forward(self, x, scale):
        q, k, v = self.qkv(x * scale).unflatten(2, (3, 4, 8)).permute(2, 0, 3, 1, 4)
        return x + F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2)


class Net(nn.Module):
    def __init__(self, call=lambda block, *inputs: block(*inputs)):
        super().__init__()
        torch.manual_seed(0)
        self.call = call
        self.first, self.scale = nn.Linear(4, WIDTH), nn.Parameter(torch.randn(WIDTH))
        self.blocks = nn.ModuleList(Block() for _ in range(2))

    def forward(self, x):
        x, scale = self.first(x), self.scale.sin()
        for block in self.blocks:
            x = self.call(block, x, scale)
        return x.square().mean()


def step(model, reference):
    x = torch.randn(1, TOKENS, 4, generator=torch.Generator().manual_seed(1))
    losses = [m(x) for m in (model, reference)]
    assert_close(*losses)
    for loss in losses:
        loss.backward()
    assert_same_gradients(model, reference)


@contextlib.contextmanager
def no_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error", seqsync.SeqsyncWarning)
        yield


def is_shard(size, whole=TOKENS * WIDTH):
    return size <= 1.1 * whole / world_size()


def backward_hooks():
    for reentrant in None, False, True:
        call = functools.partial(checkpoint, use_reentrant=reentrant)
        model, reference = pair(Net() if reentrant is None else Net(call))
        calls = []
        for block in model.blocks:
            block.register_full_backward_pre_hook(lambda *_, calls=calls: calls.append("before"))
            block.register_full_backward_hook(lambda *_, calls=calls: calls.append("after"))
        step(model, reference)
        assert calls == ["before", "after"] * 2
        assert not explain(model).gathers and explain(model).gathered_afterwards == 0

    def clip(_, inputs, outputs):
        return inputs[0] / inputs[0].norm() + outputs[0].flip(1), inputs[1].abs()

    def add_hooks(m):
        seen = []
        m.blocks[1].register_full_backward_hook(clip)
        m.blocks[1].register_full_backward_pre_hook(lambda _, grads: (grads[0].cumsum(1),))
        if rank() == 0:  # alone
            m.blocks[0].register_full_backward_hook(
                lambda _, inputs, outputs: seen.extend([inputs[0].sum(1), inputs[1], outputs[0]])
            )
        return seen

    model, reference = pair(Net())
    ours, theirs = map(add_hooks, (model, reference))
    step(model, reference)
    assert len(ours) == (3 if rank() == 0 else 0)
    for actual, expected in zip(ours, theirs, strict=True):
        assert_close(actual, expected)
    seqsync.torch.share_random_state(model)


def hooks_between_calls():
    """The script calls the blocks itself, so PyTorch sets up their hooks outside any call."""
    model, reference = pair(Net())
    norms = []
    for m in model, reference:
        for block in m.blocks:
            block.register_full_backward_hook(lambda _, inputs, __: norms.append(inputs[0].norm()))
        x = torch.randn(1, TOKENS, 4, generator=torch.Generator().manual_seed(1))
        with seqsync.torch.split(m) if m is model else contextlib.nullcontext():
            x = m.first(x)
            for block in m.blocks:
                x = block(x, torch.ones(WIDTH))
                assert m is reference or is_shard(local_part(x).numel())
            x.square().mean().backward()
        m.scale.grad = torch.zeros(WIDTH)
    assert_same_gradients(model, reference)
    assert_close(torch.stack(norms[:2]), torch.stack(norms[2:]))


def host_checkpoint(store=lambda x: x.to("cpu", copy=True), load=lambda x: x, adjust=lambda x: x):
    """Returns a checkpoint function such as trainers have, and a list of what it has stored."""
    stored = []

    class HostCheckpoint(Function):
        @staticmethod
        def forward(ctx, function, hidden, scale):
            ctx.function, ctx.stored = function, store(hidden)
            ctx.save_for_backward(scale)
            stored.append(ctx.stored)
            return function(hidden, scale)

        @staticmethod
        def backward(ctx, grad):
            inputs = [x.detach().requires_grad_() for x in (load(ctx.stored), *ctx.saved_tensors)]
            with torch.enable_grad():
                output = ctx.function(*inputs)
            torch.autograd.backward(output, adjust(grad))
            adjust(inputs[0].grad)
            return None, *(x.grad for x in inputs)

    return HostCheckpoint, stored


def with_checkpoint(function, **options):
    net = Net(lambda block, *inputs: function.apply(block.__call__, *inputs).mul_(2))
    return pair(net, **options)


def to_bytes(x):
    torch.save(x.detach(), file := io.BytesIO())
    return file.getvalue()


def in_thread(x):
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        return pool.submit(to_bytes, x).result()


def from_bytes(data):
    return torch.load(io.BytesIO(data), weights_only=True)


def assigning_data(x):
    copy = x.detach()
    copy.data = copy.data.clone()
    return copy


def read_on_one_rank(x):
    if seqsync.torch.rank() == 0:
        assert x.isfinite().all()
    return x.clone()


class Tiled(Function):
    """No checkpoint: it cuts its input, and has autograd write into views of one gradient."""

    @staticmethod
    def forward(ctx, function, x, scale):
        ctx.function = function
        ctx.save_for_backward(x, scale)
        return torch.cat([function(tile, scale) for tile in x.chunk(2, 1)], 1)

    @staticmethod
    def backward(ctx, grad):
        x, scale = (x.detach() for x in ctx.saved_tensors)
        result = torch.zeros_like(x)
        scale.requires_grad_()
        for tile, target, source in zip(*(y.chunk(2, 1) for y in (x, result, grad)), strict=True):
            tile.requires_grad_().grad = target
            with torch.enable_grad():
                ctx.function(tile, scale).backward(source)
        return None, result, scale.grad


def unknown_checkpoints():
    copies = (
        lambda x: x.to("cpu", copy=True),
        lambda x: torch.empty_like(x, device="cpu").copy_(x.data),
        lambda x: x.detach().half().clone(),
    )
    for store in copies:
        function, stored = host_checkpoint(store, load=torch.Tensor.float)
        model, reference = with_checkpoint(function)
        with no_warning():
            step(model, reference)
        assert all(is_shard(local_part(x).numel()) for x in stored[:2])
        assert not explain(model).gathers and explain(model).gathered_afterwards == 0
    with no_warning(), torch.inference_mode():
        assert_close(*(m(torch.ones(1, TOKENS, 4)) for m in (model, reference)))

    def centered(x):  # it mixes the tokens, and writes through a view
        x[0] -= x.mean(1)
        return x

    class Offloader:
        def append(self, x):  # which has the name of a harmless method
            return in_thread(x)

    offloader = Offloader()
    others = (
        host_checkpoint(lambda x: offloader.append(x), from_bytes)[0],
        host_checkpoint(lambda x: x / x.abs().max())[0],
        host_checkpoint(lambda x: x.numpy(force=True).copy(), torch.from_numpy)[0],
        host_checkpoint(lambda x: x - x[:, :1])[0],  # it has no call, and gathers when it indexes
        host_checkpoint(to_bytes, from_bytes)[0],
        host_checkpoint(in_thread, from_bytes)[0],
        host_checkpoint(assigning_data)[0],
        host_checkpoint(lambda x: x.clone().unsqueeze_(0), lambda x: x[0])[0],
        host_checkpoint(lambda x: torch.from_dlpack(torch.to_dlpack(x.detach())).clone())[0],
        host_checkpoint(read_on_one_rank)[0],
        host_checkpoint(adjust=lambda grad: grad.clamp_(-1e-4, 1e-4))[0],
        host_checkpoint(lambda x: centered(x).clone())[0],
        Tiled,
    )
    for function in others:
        with pytest.warns(seqsync.SeqsyncWarning, match=f'{function.__name__}, "checkpoint"'):
            step(*with_checkpoint(function))


def hidden_in_a_method(store, message):
    """The source shows only a call of `append` on some argument, so the function gets a shard."""
    keeper = types.SimpleNamespace(append=store)
    function, _ = host_checkpoint(lambda x, keeper=keeper: keeper.append(x))
    with pytest.raises(seqsync.UnsupportedError, match=message):
        step(*with_checkpoint(function))


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "store, message",
    [
        (in_thread, "reads a tensor in another thread"),
        (assigning_data, "assigns to the .data"),
        (lambda x: x.clone().unsqueeze_(0), "changes the shape"),
    ],
)
def test_what_a_shard_cannot_do_is_refused(ranks, store, message):
    ranks(hidden_in_a_method, store, message)


def kept_attention():
    """Its result is right only for the input of the first run."""
    with no_warning():  # which would say that attention is computed again
        step(*with_checkpoint(host_checkpoint()[0], keep_attention=True))
    rounding, _ = host_checkpoint(lambda x: x.bfloat16(), torch.Tensor.float)
    with pytest.warns(seqsync.SeqsyncWarning, match="computes it again"):
        for function in rounding, Tiled:
            step(*with_checkpoint(function, keep_attention=True))


def changing_arguments():
    """The body gets a tensor in its first call and a number in the next."""

    class Twice(Function):
        @staticmethod
        def forward(ctx, function, x, scale):
            return function(function(x, scale), 0.5)

        @staticmethod
        def backward(ctx, grad):
            return None, grad, None

    with torch.no_grad():
        assert_close(*(m(torch.ones(1, TOKENS, 4)) for m in with_checkpoint(Twice)))


def derived_hooks():
    class Derived(torch.utils.checkpoint._checkpoint_hook):
        pass

    assert issubclass(Derived, saved_tensors_hooks)


def declared_checkpoints():
    """The remedy of the warning."""
    into_buffer = lambda x: torch.empty(x.shape).copy_(x)  # noqa: E731
    for store, load in (into_buffer, torch.clone), (in_thread, from_bytes):
        function, stored = host_checkpoint(store, load)
        register_rule(function, "checkpoint")
        with no_warning():
            step(*with_checkpoint(function))
        assert all(is_shard(load(x).numel()) for x in stored[:2])
    with pytest.raises(seqsync.Error, match=r"is for a torch\.autograd\.Function"):
        register_rule(checkpoint, "checkpoint")


def marked_inputs():
    ids, offloaded = set(), []

    def pack(x):
        if id(x) in ids or hasattr(x, "offload"):
            offloaded.append(x.numel())
        return x

    for mark in lambda x: setattr(x, "offload", True), lambda x: ids.add(id(local_part(x))):

        def call(block, x, scale, mark=mark):
            mark(x)
            with saved_tensors_hooks(pack, lambda x: x):
                output = checkpoint(block, x, scale, use_reentrant=False)
            ids.clear()
            return output

        offloaded.clear()
        step(*pair(Net(call)))
        assert len(offloaded) == 4 and all(map(is_shard, offloaded[:2]))


def all_of_pytorch():
    backward_hooks()
    hooks_between_calls()
    marked_inputs()
    unknown_checkpoints()
    kept_attention()
    changing_arguments()
    derived_hooks()
    declared_checkpoints()


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2"])
@pytest.mark.oldest
@pytest.mark.parametrize("workers", [2, 3])
def test_hooks_and_checkpoint_functions_keep_only_the_shard(ranks, workers):
    ranks(all_of_pytorch, workers=workers)
