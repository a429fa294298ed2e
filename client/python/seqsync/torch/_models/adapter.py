"""What `parallelize` does at every call of a model or of one of its modules."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch import _compat
from seqsync.torch._core.context import Context
from seqsync.torch._core.inputs import check_equal, differing_options
from seqsync.torch._core.internal import Control
from seqsync.torch._core.rounds import Intent
from seqsync.torch._models import frameworks, hooks, outputs
from seqsync.torch._models.comparison import Comparison, step_of_call
from seqsync.torch._models.family import Family, Hints
from seqsync.torch._models.global_loss import with_global_loss
from seqsync.torch._models.record import RecordedCall, StepRecord
from seqsync.torch._models.report import largest_gather
from seqsync.torch._models.structure import Inputs, as_arguments, by_name, map_tensors, tensors_of
from seqsync.torch._models.unsplit_flops import LayerFlops
from seqsync.torch._models.wrap import Wrapping, is_wrapped, patched, wrap, wrapped
from seqsync.torch._sharded import foreign, functions
from seqsync.torch._sharded.call import (
    MIN_TOKENS,
    SplitCall,
    is_bypassed,
    running,
    trusted,
)
from seqsync.torch._sharded.observer import observing
from seqsync.torch._sharded.reads import Reads, share
from seqsync.torch._sharded.tensor import Sharded, full_tensor, is_split

_LABELS = "labels", "shift_labels"
_NOT_WRAPPED = nn.ModuleList, nn.ModuleDict, nn.ParameterList, torch.jit.ScriptModule
_ANY_MODEL = Family()

_adapters: weakref.WeakSet[Adapter] = weakref.WeakSet()


def family_of(module: nn.Module) -> Family:
    base = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", None)
    if base is None or not isinstance(module, base):
        return _ANY_MODEL
    _compat.require("transformers")
    from seqsync.torch._models.transformers.family import TRANSFORMERS

    return TRANSFORMERS


def _library_models(module: nn.Module) -> list[nn.Module]:
    """The outermost models of transformers, diffusers or Open-Sora in `module`."""
    is_open_sora = any(base.__name__ == "MMDiTModel" for base in type(module).__mro__)
    if family_of(module) is not _ANY_MODEL or is_open_sora or getattr(module, "_cp_plan", None):
        return [module]
    return [found for child in module.children() for found in _library_models(child)]


def _is_stack(module: nn.Module) -> bool:
    layers = list(module.children()) if isinstance(module, nn.ModuleList | nn.Sequential) else []
    return bool(layers) and all(any(True for _ in layer.children()) for layer in layers)


def enter(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
    """Wraps the model and its modules. A copy of one module alone finds no adapter."""
    call, adapter = running.call, vars(module).get("_seqsync")
    if call and (adapter is None or adapter.context is call.context):
        if is_bypassed():
            return (yield args, kwargs)
        return (yield from family_of(module).forward(module, args, kwargs, Hints(is_part=True)))
    adapter = adapter or next((each for each in _adapters if module in each.members), None)
    if adapter is None or adapter.is_busy:
        return (yield args, kwargs)
    return (yield from adapter.run(module, args, kwargs))


def _keep_wrapped(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
    """The script may replace `forward` after `parallelize`. Lightning passes its steps that way."""
    source = str(getattr(module.forward, "__module__", "")).partition(".")[0]
    is_step = source in ("lightning", "pytorch_lightning") and "forward" in vars(module)
    if is_step or is_wrapped(module, enter):
        return (yield args, kwargs)
    with patched(module, "forward", wrapped(module, enter)):
        return (yield args, kwargs)


class Adapter:
    """Splits the calls of one parallelized module.

    Pickled models contain its attributes, and the names of the functions that it passes to `wrap`.
    """

    latest: SplitCall | None = None
    outer: Inputs | None = None  # the model's labels, during a call that splits only its backbone
    suspended = False
    is_verified = False  # a comparison with the unsplit model has begun
    is_passing = False  # an unsplit call is running
    has_warned = False  # of a training call that is split too little
    has_warned_of_method = False  # that calls a submodule unsplit, without gradients
    was_asked = False  # for an unsplit one, with `unsplit`
    roots: tuple[nn.Module, ...] = ()  # whose calls are split also without gradients
    members: frozenset[nn.Module] | set[nn.Module] = frozenset()  # those that are wrapped

    def __init__(self, context: Context, per_rank: bool) -> None:
        self.context, self.per_rank = context, per_rank

    def __getstate__(self) -> dict[str, Any]:
        return {name: vars(self)[name] for name in _STORED if name in vars(self)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({name: state[name] for name in _STORED if name in state})
        _adapters.add(self)

    def install(self) -> None:
        """With per-rank batches, code around one library model keeps each rank's own samples."""
        model, inner = self.context.module, _library_models(self.context.module)
        inner = inner if len(inner) == 1 else []
        self.roots = tuple(dict.fromkeys([model] * (not (self.per_rank and inner)) + inner))
        layers = {layer for m in model.modules() if _is_stack(m) for layer in m.children()}
        self.members = set(self.roots)
        for module in model.modules():
            if isinstance(module, _NOT_WRAPPED) or not any(True for _ in module.children()):
                continue
            if not self.per_rank or module in layers or any(map(_is_stack, module.modules())):
                self.members.update([module] * any(True for _ in module.parameters()))
        self.members -= {model} - {*self.roots}
        for module in model.modules():
            family_of(module).prepare(module)
        for module in (module for module in model.modules() if module in self.members):
            wrap(module, enter)
            if family_of(module) is not _ANY_MODEL and hasattr(module, "generate"):
                wrap(module, self._generate, "generate")
        for root in self.roots:
            vars(root)["_seqsync"] = self
            wrap(root, _keep_wrapped, _compat.CALL_METHOD)
        _adapters.add(self)
        if self._differs:  # the script may never call the model itself
            Control(self.context).note_call(self.per_rank)
            Control(self.context).track(collective=False)

    @staticmethod
    def of(model: nn.Module) -> Adapter | None:
        """The adapter of `model`, or of a module in it."""
        found = (vars(module).get("_seqsync") for module in model.modules())
        return next((adapter for adapter in found if isinstance(adapter, Adapter)), None)

    @staticmethod
    def needed(model: nn.Module) -> Adapter:
        if adapter := Adapter.of(model):
            return adapter
        raise Error(f"{type(model).__name__} is not parallelized")

    @property
    def _differs(self) -> bool:
        """Whether ranks have different samples, so that even unsplit calls need averaging."""
        return self.per_rank or Control(self.context).groups[1] > 1

    @functools.cached_property
    def record(self) -> StepRecord:
        return StepRecord()

    @functools.cached_property
    def reads(self) -> Reads:
        return Reads(self.context)

    @property
    def is_busy(self) -> bool:
        return self.is_passing or bool(self.latest and self.latest.in_forward)

    @contextlib.contextmanager
    def unsplit(self) -> Iterator[None]:
        with patched(self, "suspended", True), functions.entered(None):
            yield

    def verify(self, model: nn.Module, step: Callable[[], Tensor]) -> str:
        """Compares `step` split and unsplit. Collective."""
        self.is_verified = True
        comparison = Comparison(
            model, step, self._reference, self.context, self.per_rank, lambda: self.latest
        )
        with patched(self, "was_asked", self.was_asked):
            return comparison.check()

    @contextlib.contextmanager
    def _reference(self) -> Iterator[None]:
        """Calls run unsplit, and return what split ones must."""
        with self.unsplit(), contextlib.ExitStack() as stack:
            for root in self.roots if self.per_rank else ():
                wrapper = functools.partial(with_global_loss, self.context, family_of(root))
                stack.enter_context(patched(root, "forward", wrapped(root, wrapper)))
            yield

    def _verify_first_call(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        if self.is_verified or os.environ.get("SEQSYNC_VERIFY") != "1":
            return
        if torch.is_grad_enabled() and any(p.requires_grad for p in module.parameters()):
            summary = self.verify(module, step_of_call(module, args, kwargs, self.per_rank))
            if Control(self.context).everyone.rank == 0:
                print(f"seqsync: {summary}", file=sys.stderr)

    def _generate(self, model: nn.Module, args: Any, kwargs: Any) -> Wrapping:
        args, kwargs = map_tensors((args, kwargs), lambda _, x: full_tensor(x))
        with self.unsplit():
            return (yield args, kwargs)

    def run(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
        """An outermost call of `module`."""
        if self._is_around_root(module):  # PEFT calls the root's `forward`, and not the root
            return (yield from _keep_wrapped(self.roots[0], args, kwargs))
        if _compat.in_transform() or _compat.in_forward_ad():
            if not self.suspended:
                self._warn("runs unsplit: it is inside torch.func or forward-mode differentiation")
            self.record.add_unsplit(module, "it is inside torch.func or forward-mode AD")
            with patched(self, "is_passing", True):
                return (yield args, kwargs)
        inputs = by_name(module.forward, args, kwargs)
        reason = None if self.suspended else self._why_unsplit(module, inputs)
        if reason is None and not self.suspended:
            self._verify_first_call(module, args, kwargs)
            if self._splits_backbone(module, inputs):
                with patched(self, "outer", {name: inputs.get(name) for name in _LABELS}):
                    return (yield args, kwargs)
            with self._naming_lone_call(module):
                options = self._compare(module, inputs)
            if options:
                return (yield from self._run_with_options(module, args, kwargs, options))
            if (joined := self._agree(module, inputs)) is not None:
                return (yield from self._split(module, len(args), *joined))
            reason = f"the ranks call its {type(module).__name__} with inputs of different shapes"
        self._note_unsplit(reason, inputs)
        return (yield from self._run_unsplit(module, args, kwargs, reason))

    def _is_around_root(self, module: nn.Module) -> bool:
        """With per-rank batches, a wrapper of the library model keeps each rank's own samples."""
        if not self.per_rank or module in self.roots:
            return False
        return any(inner is self.roots[0] for inner in module.modules())

    # Calls that are not split

    def _run_unsplit(
        self, module: nn.Module, args: Any, kwargs: Any, reason: str | None
    ) -> Wrapping:
        flops = LayerFlops()
        is_inference = reason is None and not torch.is_grad_enabled()  # such as generate()
        measurement = self.record.measurement(module)
        with patched(self, "is_passing", True), functions.entered(None), observing(measurement):
            with contextlib.nullcontext() if is_inference else flops.counting():
                result = yield args, kwargs
        trained = [x for x in tensors_of(result).values() if type(x) is Tensor and x.grad_fn]
        why = "it is inside unsplit() or generate()" if reason is None else reason
        self.record.add_unsplit(module, why or _why_not_worth(trained), trained, flops.total)
        if measurement and trained:
            if _compat.in_checkpoint():  # which keeps the inputs
                for x in tensors_of((args, kwargs)).values():
                    measurement.keep(x)
            self.record.add_activations(measurement, trained)
        if reason == "":
            self._warn_of_autoencoder(module, (args, kwargs))
        # The trainable parameters may be outside the model, as in prefix tuning.
        if reason and trained and not _compat.in_backward():
            self._warn(f"runs unsplit and saves no memory or time: {reason}", trains=True)
        return result

    def _run_with_options(
        self, module: nn.Module, args: Any, kwargs: Any, options: list[str]
    ) -> Wrapping:
        """The ranks differ in `options`, such as `verbose`. In a split call, nothing would show
        whether these change the computation. The results of whole calls can be compared.

        A library model inside `module` compares its own arguments, and so is still split.
        """
        names = ", ".join(options)
        reason = f"the ranks differ in the argument {names}; pass the same value on every rank"
        if module in self.roots[:-1]:
            result = yield args, kwargs
        else:
            result = yield from self._run_unsplit(module, args, kwargs, reason)
        self.reads.before_collective()
        results = map_tensors({"the result": result}, _comparable)
        remedy = f"the ranks differ in {names}, and {frameworks.same_batch(self.context)}"
        check_equal(Control(self.context).group, results, remedy)
        return result

    def _why_unsplit(self, module: nn.Module, inputs: Inputs) -> str | None:
        """The reason is empty if it is not worth a warning."""
        if any(map(nn.parameter.is_lazy, (*module.parameters(), *module.buffers()))):
            return "a lazy layer has not had its first call; call the model once before parallelize"
        family, name = family_of(module), type(module).__name__
        inner = family_of(self.roots[-1]) if module in self.roots else family  # may get `inputs`
        if reason := inner.why_unsplit(inputs):
            trains = torch.is_grad_enabled() and inputs.get("labels") is not None
            if (
                trains
                and self.per_rank
                and module in self.roots
                and not frameworks.scales_own_loss(self.context.module, *self.roots)
            ):
                raise UnsupportedError(
                    f"{name} runs unsplit because {reason}, and so cannot give the loss of all "
                    "ranks' samples; pass the whole batch on every rank, or compute each rank's "
                    "loss from its logits"
                )
            return reason
        if module in self.roots or (self.outer is not None and family is not _ANY_MODEL):
            return None
        if not _needs_gradient(module, inputs) and not _compat.in_backward():
            self._warn_of_frozen(module, inputs)
            return ""
        if self.outer is not None or not torch.is_grad_enabled() or is_bypassed():
            return "" if not _compat.in_backward() else f"its {name} is checkpointed on its own"
        if _compat.in_backward() or _compat.in_checkpoint():
            return f"its {name} is checkpointed on its own; checkpoint it inside the model's call"
        if self.per_rank:
            has_stack = any(map(_is_stack, module.modules()))
            return None if has_stack else f"its {name} is called directly; call the model itself"
        return None if any(map(_is_long, tensors_of(inputs).values())) else ""

    def _warn_of_frozen(self, module: nn.Module, inputs: Inputs) -> None:
        """One rank may call a frozen submodule alone, so it is not split. A backbone is costly."""
        if self.per_rank or not torch.is_grad_enabled():
            return
        has_layers = any(map(_is_stack, module.modules()))
        if has_layers and any(map(_is_long, tensors_of(inputs).values())):
            self._warn(
                f"runs its frozen {type(module).__name__} unsplit, which saves no memory or time "
                "there; call it inside the model's forward to split it, or inside torch.no_grad() "
                "to silence this warning",
                trains=True,
            )

    def _warn_of_autoencoder(self, module: nn.Module, inputs: object) -> None:
        """Methods such as `vae.encode` bypass `forward`, so that nothing may ever be split."""
        if self.latest or self.per_rank or self.has_warned_of_method or torch.is_grad_enabled():
            return
        has_images = any(x.ndim > 3 for x in tensors_of(inputs).values())
        if has_images and any(map(_is_stack, module.modules())):
            self.has_warned_of_method = True
            warn(
                f"{type(module).__name__} runs unsplit and saves no memory or time, since it is "
                "called without gradients and outside the model's forward; parallelize that "
                "module in place of the model, as in parallelize(vae.encoder)"
            )

    def _note_unsplit(self, reason: str | None, inputs: Inputs) -> None:
        """Before a call that runs whole: for `reason`, or because the user has asked for it."""
        is_asked, control = reason is None, Control(self.context)
        if not torch.is_grad_enabled():
            if self._differs and not is_asked:  # a head may be trained on the outputs
                control.track(collective=False)
            return
        self.was_asked |= is_asked
        if _compat.in_backward():  # a reentrant checkpoint had no gradients in the forward pass
            reason = None if self.was_asked else reason
        elif self._differs or _compat.running_ddp():
            control.note_call(self.per_rank, None if is_asked else inputs)
            control.track(collective=self._differs and bool(reason))
        if reason:
            self._warn(f"runs unsplit and saves no memory or time: {reason}")

    def _warn(self, text: str, trains: bool = False) -> None:
        if self.has_warned:
            return
        if trains or any(p.requires_grad for p in self.context.module.parameters()):
            self.has_warned = True
            self.record.has_warned = True
            warn(f"a training call of {type(self.roots[-1]).__name__} {text}")

    # Split calls

    def _splits_backbone(self, module: nn.Module, inputs: Inputs) -> bool:
        """With `num_items_in_batch`, a framework scales a loss over the rank's own samples. For
        that, only the backbone is split, and the head gets those samples."""
        counts = inputs.get("num_items_in_batch") is not None and module in self.roots
        if not (
            self.per_rank
            and counts
            and frameworks.scales_own_loss(self.context.module, *self.roots)
        ):
            return False
        if not any(family_of(m) is not _ANY_MODEL for m in module.modules() if m is not module):
            raise UnsupportedError(
                f"{type(module).__name__} has no separate backbone, so its loss cannot cover one "
                "rank's samples; pass the whole batch on every rank"
            )
        return True

    @contextlib.contextmanager
    def _naming_lone_call(self, module: nn.Module) -> Iterator[None]:
        """A direct call of a submodule fails if the other ranks are doing something else."""
        try:
            yield
        except Error as error:
            if module in self.roots or Control(self.context).min_ranks:
                raise
            raise type(error)(
                f"{error}; a call of {type(module).__name__} with gradients is split, so all ranks "
                "must make it; on one rank alone, call it inside torch.no_grad() or "
                "seqsync.torch.unsplit(model)",
                error.code,
            ) from None

    def _compare(self, module: nn.Module, inputs: Inputs) -> list[str]:
        """Begins a call on all ranks, and returns the names of the options that differ."""
        control = Control(self.context)
        control.note_call(self.per_rank, inputs)
        if module not in self.roots and not control.min_ranks:
            self.reads.before_collective(Intent.CALL)
        control.prepare()
        if self.per_rank:
            return []
        plain = map_tensors(inputs, _comparable)
        # Inside a list, a value does not count as an option.
        call = {
            "the called module": [type(module).__name__],
            "grad mode": [torch.is_grad_enabled()],
        }
        remedy = functools.partial(frameworks.same_batch, self.context)
        return differing_options(control.group, {**plain, **call}, remedy)

    def _agree(self, module: nn.Module, inputs: Inputs) -> tuple[Inputs, Hints] | None:
        """The inputs that all ranks have alike, unless those of a direct call cannot be joined."""
        control, is_part = Control(self.context), module not in self.roots
        group = control.group
        if not self.per_rank:
            return {
                name: group.replicate(x) if type(x) is Tensor else x for name, x in inputs.items()
            }, Hints(is_part=is_part)
        labels = {k: x for k, x in (self.outer or {}).items() if getattr(x, "ndim", 0) == 2}
        labels = {name: x for name, x in labels.items() if name not in inputs}
        if is_part:  # each rank has its own count, which the backbone does not need
            inputs = {name: x for name, x in inputs.items() if name != "num_items_in_batch"}
        try:
            plain = map_tensors(inputs | labels, lambda _, x: full_tensor(x))
            inputs, samples = family_of(module).join(group, module, plain)
        except Error as error:
            differs = isinstance(error, UnsupportedError) or error.code == "BATCH_MISMATCH"
            if is_part and differs and self.outer is None:
                return None
            raise
        labels = {name: inputs.pop(name) for name in labels}
        return inputs, Hints(samples, labels or None, is_part)

    def _split(self, module: nn.Module, positional: int, inputs: Inputs, hints: Hints) -> Wrapping:
        functions.install()
        call = self.latest = RecordedCall(self.context, self.record)
        call.reads = self.reads
        tensors = list(tensors_of(inputs).values())
        devices = (x.device for x in (*tensors, *module.parameters()) if x.device.type != "cpu")
        device = next((x for x in devices if x.type != "meta"), torch.device("cpu"))

        measurement = self.record.measurement(module)
        with call.running(device), functions.watching_plain_tensors(), observing(measurement):
            hooks.compare(call, self.per_rank)
            with trusted(), call.surrounding_hooks(), functions.entered(call):
                result = yield from _forward(call, module, positional, inputs, hints)
            call.end(_loss_of(result))
            largest = max((x.nbytes for x in tensors if type(x) is not Sharded), default=0)
            result = outputs.complete(call, result, hints.samples, largest)
            outputs.unwrap_state(module)
            _compare_at_end(call, module)
        self.record.add_split(module, call)
        if measurement:
            self.record.add_activations(measurement, tensors_of(result).values())
        share = call.flops[True] / max(call.flops.total(), 1)
        if share < 0.5 and torch.is_grad_enabled() and call.group.size > 1:
            shape = tuple(max((x.shape for x in tensors), key=torch.Size.numel, default=()))
            self._warn(
                f"splits only {share:.0%} of its FLOPs, with an input of shape {shape}; "
                f"{largest_gather(call)}"
                "seqsync.torch.explain(model) says why, right after such a call"
            )
        return result


_STORED = "context", "per_rank", "has_warned", "was_asked", "roots", "members"


def _forward(
    call: SplitCall, module: nn.Module, positional: int, inputs: Inputs, hints: Hints
) -> Wrapping:
    marked = {name: _wrap_input(call, x) for name, x in inputs.items()}
    args, kwargs = as_arguments(marked, positional)
    return (yield from family_of(module).forward(module, args, kwargs, hints))


def _comparable(_path: str, x: Tensor) -> Any:
    return [repr(x.shape)] if is_split(x) else full_tensor(x)


def _compare_at_end(call: SplitCall, module: nn.Module) -> None:
    kept = outputs.kept_in_attributes(module)
    rows = call.group.numbers(call.digest, zlib.crc32(repr(list(kept)).encode()))
    if len({of_parameters for of_parameters, _ in rows}) > 1:
        raise Error(
            "the call has used a parameter outside the parallelized module that differs "
            "between the ranks; parallelize a module that contains it",
            "PARAMETER_MISMATCH",
        )
    if len({of_kept for _, of_kept in rows}) == 1:
        share(kept.values())


def _loss_of(outputs: Any) -> Tensor | None:
    loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
    return loss if isinstance(loss, Tensor) and not loss.ndim and loss.is_floating_point() else None


def _needs_gradient(module: nn.Module, inputs: Inputs) -> bool:
    return any(x.requires_grad for x in (*tensors_of(inputs).values(), *module.parameters()))


def _why_not_worth(trained: list[Tensor]) -> str:
    if trained:
        return "it is called directly, with short inputs or from code that needs whole tensors"
    return "it is called directly and needs no gradient"


def _is_long(x: Tensor) -> bool:
    is_matrix = x.ndim == 2 and x.is_floating_point() and x.shape[1] < 1 << 13  # and no waveform
    return x.ndim > 1 and max(x.shape[:1] if is_matrix else x.shape) >= MIN_TOKENS


def _wrap_input(call: SplitCall, x: Any) -> Any:
    if type(x) is not Tensor:
        for inner in tensors_of(x).values():  # as in a dict, which the model gets as it is
            foreign.expose(inner)
        return x
    foreign.covered(x)
    return functions.wrap_whole(call, x) if x.ndim > 1 and x.is_floating_point() else x
