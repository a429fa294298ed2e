"""Compares the split model with the whole one on a short sample, module by module."""

from __future__ import annotations

import contextlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from seqsync.errors import Error
from seqsync.torch._compat import BatchNorm, tree_flatten, tree_unflatten
from seqsync.torch._core.owners import own_parameters

if TYPE_CHECKING:
    from seqsync.torch._models.adapter import Adapter

RECORD_BYTES = 1 << 30  # beyond this, only the model's outputs are compared
TOLERANCE, TOLERANCE_16_BIT = 5e-3, 8e-2  # of a tensor's largest value; TF32 needs the first
REMEDY = (
    "seqsync splits only layers that mix tokens through attention alone and get positions as "
    "arguments; write this part with seqsync.torch.Context, whose steps have convolutions"
)


def verify(adapter: Adapter, inputs: dict[str, Any]) -> None:
    """Raises `UnsupportedError` on every rank at the first module that gives other values."""
    comparison = _Comparison(adapter)
    with torch.no_grad(), _sensitive(adapter), torch.random.fork_rng(devices=()):
        with comparison.hooks(comparison.record):
            whole = adapter.run_sample(inputs, split=False)
        try:
            with comparison.hooks(comparison.compare):
                split = adapter.run_sample(inputs, split=True)
        except Error:
            raise
        except Exception as error:
            problem = f"fails on a shard of the sequence ({type(error).__name__}: {error})"
            raise adapter.unsupported(comparison.running[-1], problem, REMEDY) from error
        comparison.check(adapter.model, _record(whole), split, final=True)
    failures = [failure for failure in adapter.group.objects(comparison.failure) if failure]
    if failures:
        _, index, problem = min(failures)
        raise adapter.unsupported(list(adapter.model.modules())[index], problem, REMEDY)


@contextlib.contextmanager
def _sensitive(adapter: Adapter) -> Iterator[None]:
    """Switches dropout off, and fills parameters that start at zero, which would hide a fault."""
    model = adapter.model
    modes = {module: module.training for module in model.modules()}
    norms = [module for module in modes if isinstance(module, BatchNorm)]
    statistics = [(buffer, buffer.clone()) for norm in norms for buffer in norm.buffers()]
    whole = set(map(id, own_parameters(adapter.context.module, adapter.group.size).values()))
    parameters = [p for p in model.parameters() if id(p) in whole]
    zeros = [p.data for p in parameters if p.is_floating_point() and not p.any()]
    generator = torch.Generator().manual_seed(0)
    try:
        for module in modes.keys() - norms:
            module.training = False
        for zero in zeros:
            zero.copy_(0.02 * torch.randn(zero.shape, generator=generator, device="cpu"))
        torch.clear_autocast_cache()
        yield
    finally:
        torch.clear_autocast_cache()  # which holds casts of the filled parameters
        for module, training in modes.items():
            module.training = training
        for zero in zeros:
            zero.zero_()
        for buffer, saved in statistics:
            buffer.copy_(saved)


def _record(value: Any) -> list[Tensor]:
    return [leaf.clone() for leaf in tree_flatten(value)[0] if isinstance(leaf, Tensor)]


class _Comparison:
    """Each module of the split run continues from the whole run's values, so that rounding does
    not add up over the layers and the first difference is at its cause."""

    def __init__(self, adapter: Adapter) -> None:
        self.adapter = adapter
        self.records: defaultdict[tuple[nn.Module, str], deque[list[Tensor]]] = defaultdict(deque)
        self.bytes = self.events = 0
        self.coarse = False  # whether anything has been computed in 16 bits
        self.running: list[nn.Module] = []
        self.failure: tuple[int, int, str] | None = None

    @contextlib.contextmanager
    def hooks(self, visit: Callable[[nn.Module, str, Any], Any]) -> Iterator[None]:
        def before(module: nn.Module, args: Any) -> None:
            visit(module, "input", args[:1])
            self.running.append(module)

        def after(module: nn.Module, args: Any, output: Any) -> Any:
            output = visit(module, "output", output)
            self.running.pop()
            return output

        self.running = [self.adapter.model]
        with contextlib.ExitStack() as stack:
            for name, module in self.adapter.model.named_modules():
                if name and "experts" not in name:  # their rows are those that a router picks
                    stack.enter_context(module.register_forward_pre_hook(before))
                    stack.enter_context(module.register_forward_hook(after))
            yield

    def record(self, module: nn.Module, side: str, value: Any) -> Any:
        if self.bytes < RECORD_BYTES:
            tensors = _record(value)
            self.records[module, side].append(tensors)
            self.bytes += sum(x.nbytes for x in tensors)
            self.coarse |= any(x.is_floating_point() and x.itemsize < 4 for x in tensors)
        return value

    def compare(self, module: nn.Module, side: str, value: Any) -> Any:
        """A wrong input is the work of the calling module, which is still the running one."""
        records = self.records[module, side]
        return self.check(self.running[-1], records.popleft(), value) if records else value

    def check(
        self, culprit: nn.Module, whole: list[Tensor], value: Any, final: bool = False
    ) -> Any:
        self.events += 1
        leaves, structure = tree_flatten(value)
        places = [i for i, leaf in enumerate(leaves) if isinstance(leaf, Tensor)]
        if len(places) != len(whole):  # such as attention weights, which are never computed
            places, whole = places[:1], whole[:1]
        for place, reference in zip(places, whole, strict=False):
            actual = leaves[place]
            if final and actual.shape != reference.shape:
                shapes = f"{tuple(actual.shape)} in place of {tuple(reference.shape)}"
                self.fail(culprit, f"returns a shard of shape {shapes}")
            expected = self.adapter.expected(reference, actual)
            if expected is None or expected.numel() == 0 or not expected.is_floating_point():
                continue
            wanted, got = (x.float().nan_to_num(0, 0, 0) for x in (expected, actual))
            largest = reference.float().nan_to_num(0, 0, 0).abs().max().clamp(min=1e-30)
            error = float((wanted - got).abs().max() / largest)
            if error > (TOLERANCE_16_BIT if self.coarse else TOLERANCE):
                self.fail(culprit, f"is off by {error:.1%} when the sequence is split")
            if expected is not reference:
                leaves[place] = torch.empty_like(actual).copy_(expected)
        return tree_unflatten(leaves, structure)

    def fail(self, culprit: nn.Module, problem: str) -> None:
        if self.failure is None:
            index = list(self.adapter.model.modules()).index(culprit)
            self.failure = self.events, index, problem
