"""Deferred logits on their owner against computed ones, in one process."""

import contextlib
import copy
import functools
import gc
import pickle
import random
import warnings
import weakref

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from seqsync import SeqsyncWarning
from seqsync.errors import UnsupportedError
from seqsync.torch._sharded.logits import head_chunks
from seqsync.torch._sharded.logits.formula import Formula
from seqsync.torch._split.outputs import logits
from seqsync.torch._split.outputs.logits import computed
from seqsync.torch._split.outputs.logits import tensor as logits_tensor

pytestmark = pytest.mark.oldest

BATCH, TOKENS, WIDTH, CLASSES = 2, 6, 4, 10
SOFT_CAP = (lambda x: x / 3, torch.tanh, lambda x: x * 3)


def compute(steps, operands):
    return functools.reduce(lambda x, step: step(x), steps, F.linear(*operands))


def defer(steps, operands):
    return logits.defer(Formula(steps, has_bias=len(operands) > 2), operands)


def drawn(*shape, seed=0, dtype=torch.float64):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(dtype)


LABELS = drawn(BATCH, TOKENS, CLASSES, seed=1).argmax(-1)
MASK = drawn(BATCH, TOKENS, seed=2) > -0.5
PADDED = LABELS.where(MASK, -100)
TEACHER = drawn(BATCH, TOKENS, CLASSES, seed=3).softmax(-1)
WEIGHT = drawn(CLASSES, seed=4).abs()


def new_operands(dtype=torch.float64, tokens=TOKENS, classes=CLASSES):
    shapes = (BATCH, tokens, WIDTH), (classes, WIDTH), (classes,)
    return [drawn(*x, seed=5 + i, dtype=dtype).requires_grad_() for i, x in enumerate(shapes)]


@pytest.fixture(autouse=True)
def all_logits_are_large(monkeypatch):
    """Computing any logits whole then gives a warning."""
    monkeypatch.setattr(logits_tensor, "LARGE_BYTES", 0)
    monkeypatch.setattr("seqsync.errors._issued", {})


def outcome(make, use, steps, dtype):
    operands = new_operands(dtype)
    results = use(make(steps, [x.clone() for x in operands]))
    results = list(results) if isinstance(results, tuple) else [results]
    losses = [(x * drawn(*x.shape, dtype=x.dtype)).sum() for x in results if x.requires_grad]
    if losses:
        sum(losses).backward()
    return results, [x.grad for x in operands]


def compare(use, steps=(), dtype=torch.float64, **tolerances):
    """Checks the values and gradients of `use(logits)`, and returns seqsync's warnings."""
    expected = outcome(compute, use, steps, dtype)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        results, grads = outcome(defer, use, steps, dtype)
    assert_close(([computed(x) for x in results], grads), expected, equal_nan=True, **tolerances)
    return [str(x.message) for x in caught if x.category is SeqsyncWarning]


def cases(table):
    return pytest.mark.parametrize("use", table.values(), ids=table)


def loss_of(x):
    return F.cross_entropy(x.flatten(0, 1), PADDED.flatten())


def other_logits(x):
    """Those of a second head, which are deferred if `x` is. Their gradient reaches `x`."""
    make = compute if type(x) is torch.Tensor else defer
    return make((), [x.topk(3).values, drawn(CLASSES, 3)])


def smoothed_as_in_cosyvoice(x):
    x = x.view(-1, CLASSES)
    wanted = torch.zeros_like(x).fill_(0.01).scatter_(1, LABELS.view(-1, 1), 0.9)
    losses = nn.KLDivLoss(reduction="none")(torch.log_softmax(x, dim=1), wanted)
    return losses.masked_fill(~MASK.view(-1, 1), 0).sum() / MASK.sum()


def with_later_writes_to_operands(x):
    scale, shift = WEIGHT.clone(), TEACHER.clone()
    y = x * x.new_ones(()) / 2 + scale - shift
    scale.zero_()
    shift.zero_()
    return F.cross_entropy(y.mT, LABELS)


def under(context, use):
    def inside(x):
        with context():
            result = use(x)
        return result.clone(), loss_of(x)

    return inside


def partly_without_gradient(x):
    with torch.no_grad():
        teacher = (x * 2).softmax(-1)
    return (teacher * x.log_softmax(-1)).sum()


def with_two_passes(x):
    loss = loss_of(x)
    loss.backward(retain_graph=True)
    return loss


def read_after_the_backward_pass(x):
    loss_of(x).backward()
    return x.argmax(-1), x.detach().softmax(-1).amax(-1)


def with_temperature(x):
    earlier, loss = x * 2, loss_of(x)
    x /= 0.7
    x += other_logits(x)
    return loss, loss_of(earlier), loss_of(x.masked_fill_(TEACHER > 0.5, -3.0).tanh_())


def with_temperature_on_a_view(x):
    view = x[:, :-1][0]
    view /= 0.7
    return view[1:].mul_(WEIGHT).logsumexp(-1)


IN_BLOCKS = {
    "temperature": with_temperature,
    "temperature on a view": with_temperature_on_a_view,
    "temperature without gradient": under(torch.inference_mode, lambda x: loss_of((x * 1).div_(2))),
    "stack": lambda x: torch.stack([x, other_logits(x), x * 2], 2)[:, 1:].logsumexp(-1),
    "cat": lambda x: loss_of(torch.cat([x[:, 4:], x[:, :0], other_logits(x)[:, :4]], -2)),
    "cat with a plain chunk": lambda x: loss_of(
        torch.cat([TEACHER[:, :2] * x.mean(), x[:, 2:]], 1)
    ),
    "codebooks": lambda x: x.unflatten(-1, (2, 5)).transpose(1, 2).logsumexp(-1),
    "queries": lambda x: torch.tensor(
        [*x.shape, *x.stride(), x.dim(), x.numel(), len(x), x.element_size(), x.is_contiguous()]
    ),
    "conversions": lambda x: loss_of(x.float().to("cpu", torch.float64).type_as(WEIGHT).clone()),
    "scalars": lambda x: loss_of((1 - 2 * -x / 3).clamp(max=2).exp() ** 2),
    "shift": lambda x: F.cross_entropy(
        x[..., :-1, :].contiguous().view(-1, CLASSES), PADDED[:, 1:].flatten()
    ),
    "fewer classes": lambda x: x[..., 1:7].logsumexp(-1),
    "mask": lambda x: F.cross_entropy(x[MASK], LABELS[MASK]),
    "empty mask": lambda x: F.cross_entropy(x[LABELS < 0], LABELS[LABELS < 0], reduction="sum"),
    "repeated rows": lambda x: x[:, [0, 0, 3]].logsumexp(-1),
    "one row": lambda x: F.cross_entropy(x[1, 2], LABELS[1, 2]),
    "chunks": lambda x: tuple(y.logsumexp(-1) for y in (*x.chunk(2), *x.split([1, 5], 1), *x)),
    "transposed": lambda x: nn.CrossEntropyLoss()(x.permute(0, 2, 1).contiguous(), PADDED),
    "all ignored": lambda x: F.cross_entropy(x.mT, torch.full_like(LABELS, 3), ignore_index=3),
    "nll_loss": lambda x: F.nll_loss(F.log_softmax(x.transpose(1, 2), 1), PADDED, WEIGHT),
    "gather": lambda x: (x.log_softmax(-1).gather(2, LABELS[..., None])[..., 0] * MASK).sum(1),
    "take_along_dim": lambda x: x.take_along_dim(LABELS[..., None], -1),
    "pairs": lambda x: x[0].log_softmax(-1)[torch.arange(TOKENS), LABELS[0] - CLASSES],
    "entropy": lambda x: -(x.softmax(-1) * x.log_softmax(-1)).sum(-1),
    "own softmax": lambda x: ((x - x.logsumexp(-1, keepdim=True)) * TEACHER).sum((0, 2), True),
    "learned scale": lambda x: loss_of(x / x.mean().exp()),
    "kl_div": lambda x: F.kl_div(x.log_softmax(-1), TEACHER, reduction="batchmean"),
    "kl_div of two": lambda x: F.kl_div(
        x.log_softmax(-1), other_logits(x).log_softmax(-1), reduction="sum", log_target=True
    ),
    "deferred targets": lambda x: F.cross_entropy(x.mT, other_logits(x).softmax(-1).mT),
    "cosyvoice": smoothed_as_in_cosyvoice,
    "extremes": lambda x: (*x.max(-1), *x.topk(3), x.mT.argmax(1, True), x.detach().max()),
    "named results": lambda x: torch.min(input=x, dim=2).values + x.mT.topk(2, 1).indices[:, 0],
    "sums": lambda x: (x.sum(), x.mean(), x.mean(axis=-1), (x > 0).sum(), x.isnan().any()),
    "detach": lambda x: (x.detach() * x + x.data).sum(),
    "later writes to operands": with_later_writes_to_operands,
    "no_grad": under(torch.no_grad, loss_of),
    "inference_mode": under(torch.inference_mode, lambda x: loss_of(x[:, :].float() / 2)),
    "partly no_grad": partly_without_gradient,
    "save_on_cpu": under(torch.autograd.graph.save_on_cpu, loss_of),
    "two passes": with_two_passes,
    "after backward": read_after_the_backward_pass,
}


@cases(IN_BLOCKS)
def test_these_uses_never_compute_all_logits(use):
    assert compare(use) == []


@pytest.mark.parametrize("reduction", ["none", "sum", "mean"])
@pytest.mark.parametrize("target", [PADDED, TEACHER.mT], ids=["classes", "probabilities"])
def test_cross_entropy_has_every_option(target, reduction):
    for weight, smoothing in (None, 0.0), (WEIGHT, 0.0), (None, 0.1), (WEIGHT, 0.1):
        loss = nn.CrossEntropyLoss(weight, reduction=reduction, label_smoothing=smoothing)
        assert compare(lambda x, loss=loss: loss(x.mT, target)) == []


def test_the_steps_of_the_head_are_deferred():
    assert compare(loss_of, SOFT_CAP) == []


@pytest.mark.parametrize("enabled", [False, True])
def test_16_bits_keep_their_types_with_and_without_autocast(enabled):
    autocast = functools.partial(torch.autocast, "cpu", torch.bfloat16, enabled)
    use = under(autocast, lambda x: loss_of(x) + x.softmax(-1).mean())
    assert compare(use, dtype=torch.bfloat16, rtol=2**-6, atol=2**-7) == []


class InPlaceLoss(torch.autograd.Function):
    """Like Liger's loss, it overwrites the memory of the logits with their gradient."""

    @staticmethod
    def forward(ctx, x):
        memory = x.detach().numpy()
        loss = torch.tensor((memory**2).sum())
        memory *= 2
        ctx.save_for_backward(x.detach())
        return loss

    @staticmethod
    def backward(ctx, grad):
        return ctx.saved_tensors[0] * grad


class Reversed(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x)
    backward = staticmethod(lambda ctx, grad: -grad)


def write_through_a_view(x):
    earlier, view, loss = x * 2, x[:, 1:], loss_of(x)
    x[0].mul_(3)
    x[..., 2] = -1.0
    return loss, loss_of(earlier), loss_of(x), view.logsumexp(-1)


def write_without_gradient(x):
    x.detach()[0] += 1
    x.data[1] *= 2
    return loss_of(x)


def assign_data(x):
    x.data = TEACHER.clone()
    return loss_of(x)


def write_to_an_operand_with_a_gradient(x):
    shift = x.mean(-1, keepdim=True).clone()
    y = x + shift
    shift *= 5
    return y.logsumexp(-1)


def with_hook(x, is_late):
    seen = []
    view = x[:, 1:]
    earlier = view.softmax(-1).amax(-1).sum() if is_late else 0
    view.register_hook(lambda grad: seen.append(grad) or grad * 2)
    x.retain_grad()
    (earlier + view.logsumexp(-1).sum() + loss_of(x)).backward()
    (grad,) = seen
    return grad, x.grad


def with_penalty(x):
    (grad,) = torch.autograd.grad(loss_of(x.tanh()), x, create_graph=True)
    return grad.square().sum()


def backward_to_the_logits(x):
    loss_of(x).backward(inputs=[x])
    return x.grad


def as_a_new_leaf(x):
    leaf = x.detach().requires_grad_()
    loss_of(leaf).backward()
    return leaf.grad, copy.deepcopy(leaf).detach()


def from_the_logits(x):
    x.backward(TEACHER)
    return x.detach()


def read_of_other_views_after_writes(x):
    sibling = x[1]
    x /= 3
    x[:, 1:].mul_(2)[..., :4].add_(1)
    return sibling[2:].logsumexp(-1), loss_of(x)


def gradient_around_a_write(x):
    x.register_hook(lambda grad: grad.clamp(max=0.1))
    view = x[:, 1:].div_(0.5)
    view.retain_grad()
    view.logsumexp(-1).sum().backward()
    return view.grad


WHOLE = {
    "other views after writes": read_of_other_views_after_writes,
    "gradient around a write": gradient_around_a_write,
    "cat of classes": lambda x: torch.cat([x, x], -1).logsumexp(-1),
    "unknown operator": lambda x: (x.cumsum(1), x.sort().values, loss_of(x)),
    "other axis": lambda x: (x.softmax(1).sum(0), x.view(-1), x.max()),
    "write": write_through_a_view,
    "write without gradient": write_without_gradient,
    "write of the shape": lambda x: x.unsqueeze_(0).transpose_(1, 2).logsumexp(-1),
    "assignment to data": assign_data,
    "write to an operand": write_to_an_operand_with_a_gradient,
    "print": lambda x: torch.tensor(list(f"{x.detach()} {x[0, 0, 0]:.3f}".encode())),
    "pickle": lambda x: pickle.loads(pickle.dumps(x.detach())),
    "deepcopy": lambda x: copy.deepcopy(x.detach()),
    "numpy": lambda x: (torch.tensor(x.detach().numpy()), torch.tensor(x.tolist())),
    "data_ptr": lambda x: torch.tensor(x[1].data_ptr() - x.data_ptr()),
    "computed": lambda x: (computed(x).mul_(2), loss_of(x)),
    "custom function": lambda x: InPlaceLoss.apply(x.view(-1, CLASSES)),
    "identity function": lambda x: loss_of(Reversed.apply(x)),
    "checkpoint": lambda x: checkpoint(loss_of, x * 2, use_reentrant=False),
    "reentrant checkpoint": lambda x: checkpoint(loss_of, x, use_reentrant=True),
    "no_grad": under(torch.no_grad, lambda x: x.cumsum(1)),
    "inference_mode": under(torch.inference_mode, lambda x: x.cumsum(1)),
    "hook": functools.partial(with_hook, is_late=False),
    "hook after a use": functools.partial(with_hook, is_late=True),
    "second derivative": with_penalty,
    "backward to the logits": backward_to_the_logits,
    "backward from the logits": from_the_logits,
    "new leaf": as_a_new_leaf,
    "long chain": lambda x: loss_of(functools.reduce(torch.add, [0.5] * 110, x)),
}


@cases(WHOLE)
def test_other_uses_are_exact_and_warn_once(use):
    assert len(compare(use, SOFT_CAP[:1])) == 1


def test_the_warning_names_the_operator_and_the_line_and_spares_small_logits(monkeypatch):
    def use(x):
        return x.cumsum(1)

    (text,) = compare(use)
    assert f"cumsum at {__file__}:{use.__code__.co_firstlineno + 1} " in text
    assert compare(use) == []  # in the next step
    monkeypatch.setattr(logits_tensor, "LARGE_BYTES", 1 << 20)
    assert compare(lambda x: x.cumsum(0)) == []


@pytest.mark.thorough
def test_a_compiled_loss_is_exact():
    compare(torch.compile(lambda x: loss_of(x * 2) + x.cumsum(1).mean(), backend="aot_eager"))


def test_a_collective_gets_the_values():
    def gathered(x):
        parts = [torch.empty_like(x)]
        dist.all_gather(parts, x.detach())
        dist.all_reduce(x.detach())
        return parts[0], loss_of(x)

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert len(compare(gathered)) == 1
    finally:
        dist.destroy_process_group()


@pytest.mark.thorough
def test_fabric_passes_the_logits_on():
    wrappers = pytest.importorskip("lightning_fabric.wrappers")
    fabric = pytest.importorskip("lightning_fabric").Fabric(
        accelerator="cpu", precision="bf16-mixed"
    )
    module = wrappers._FabricModule(nn.Identity(), fabric.strategy)

    def step(x):
        with pytest.raises(RuntimeError, match="fabric.backward"):  # so its hook has run
            loss_of(module(x * 1)).backward()
        loss = loss_of(module(x))
        fabric.backward(loss)
        return loss.detach()

    assert compare(step, dtype=torch.bfloat16, rtol=2**-6, atol=2**-7) == []


def test_accelerate_passes_the_logits_on():
    convert = pytest.importorskip("accelerate.utils").convert_to_fp32
    tolerances = {"rtol": 2**-6, "atol": 2**-7}
    assert compare(lambda x: loss_of(convert([x])[0]), dtype=torch.bfloat16, **tolerances) == []


def test_a_write_to_a_large_factor_is_an_error_as_in_autograd():
    factor = TEACHER.clone()
    product = defer((), new_operands()) * factor
    factor.zero_()
    with pytest.raises(UnsupportedError, match="changed in place"):
        product.sum()


def test_a_second_backward_pass_needs_retain_graph():
    loss = defer((), new_operands()).logsumexp(-1).sum()
    loss.backward()
    with pytest.raises(RuntimeError, match="a second time"):
        loss.backward()


def test_an_extension_that_reads_the_memory_gets_an_error():
    x = defer((), new_operands())
    with torch._C.DisableTorchFunction(), pytest.raises(RuntimeError, match="extension|pointer"):
        x.data_ptr()


def along_classes(function):
    return lambda x, axis, draw: (function(x, axis), axis)


def transposed(x, axis, draw):
    other = draw.randrange(x.ndim)
    return x.transpose(axis, other), other


def sliced(x, axis, draw):
    dim = draw.randrange(x.ndim)
    return x.narrow(dim, x.shape[dim] // 3, x.shape[dim] - x.shape[dim] // 3), axis


def masked(x, axis, draw):
    x = x.movedim(axis, -1)
    return x[drawn(*x.shape[:-1], seed=draw.randrange(9)) > -1], 1


def times_plain(x, axis, draw):
    shape = [draw.choice([1, size]) for size in x.shape][draw.randrange(x.ndim) :]
    return x * drawn(*shape), axis


def written(x, axis, draw):
    x = x + 1
    earlier = x * 3
    part, _ = sliced(x, axis, draw)
    part.mul_(2)
    return earlier + x, axis


LINKS = [
    transposed,
    sliced,
    masked,
    times_plain,
    lambda x, axis, draw: (x.movedim(axis, -1).reshape(-1, x.shape[axis]), 1),
    lambda x, axis, draw: (x[None], axis + 1),
    along_classes(torch.softmax),
    along_classes(torch.log_softmax),
    along_classes(lambda x, axis: x.contiguous()),
    along_classes(lambda x, axis: x.tanh() * x.detach()),
    along_classes(lambda x, axis: x - x.mean(axis, keepdim=True)),
]
WHOLE_LINKS = [along_classes(torch.cumsum), written]
ENDS = [torch.logsumexp, torch.sum, torch.amax, lambda x, axis: x.mean()]


def chain(x, seed, links):
    """Applies drawn operators, and returns a reduction of each of two tensors on the way."""
    draw = random.Random(seed)
    tensors = [(x, 2)]
    for link in draw.choices(links, k=5):
        tensors.append(link(*tensors[-1], draw))
    return tuple(draw.choice(ENDS)(*each) for each in (tensors[-1], draw.choice(tensors)))


@pytest.mark.parametrize("seed", range(10))
def test_drawn_chains_of_operators(seed):
    assert compare(functools.partial(chain, seed=seed, links=LINKS)) == []
    compare(functools.partial(chain, seed=seed, links=LINKS + 2 * WHOLE_LINKS))


def peak_bytes(function):
    with torch.profiler.profile(profile_memory=True) as profile:
        function()
    events = [x for x in profile.profiler.kineto_results.events() if x.name() == "[memory]"]
    events.sort(key=lambda x: x.start_ns())
    return int(torch.tensor([x.nbytes() for x in events]).cumsum(0).max())


def test_the_peak_of_a_loss_is_a_fraction_of_the_logits(monkeypatch):
    tokens, classes = 256, 1024
    monkeypatch.setattr(head_chunks, "CHUNK_ELEMENTS", {"cpu": 16 * classes})
    labels = torch.arange(BATCH * (tokens - 1))

    def step(make):
        x = make((), new_operands(torch.float32, tokens, classes))[:, :-1].flatten(0, 1)
        entropy = -(x.softmax(-1) * x.log_softmax(-1)).sum(-1).mean()
        (F.cross_entropy(x, labels) + entropy).backward()

    size = BATCH * tokens * classes * 4
    assert peak_bytes(lambda: step(compute)) > 3 * size
    assert peak_bytes(lambda: step(defer)) < size / 2


@contextlib.contextmanager
def without_gc():
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@pytest.mark.filterwarnings("ignore::seqsync.SeqsyncWarning")
@cases({"in blocks": loss_of, "whole": lambda x: x.cumsum(1).sum()})
def test_neither_a_cycle_nor_a_kept_loss_holds_the_operands(use):
    with without_gc():
        operands = [x.clone() for x in new_operands()]
        references = [weakref.ref(x) for x in operands]
        loss = use(defer(SOFT_CAP, operands).log_softmax(-1))
        loss.backward()
        del operands
        assert [x() for x in references] == [None] * 3
