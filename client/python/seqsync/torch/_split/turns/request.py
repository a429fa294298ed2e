"""Saves a rank's call, so that its group can compute it in a turn, and repeat it later."""

from __future__ import annotations

import contextlib
import copy
import functools
import io
import sys
import types
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from seqsync import _packages
from seqsync.errors import UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, tree
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._sharded import earlier_tensors
from seqsync.torch._sharded.interop import new_memory
from seqsync.torch._sharded.operand_check import ReturnedOutputs
from seqsync.torch._sharded.operand_log import OperandLog
from seqsync.torch._sharded.unseen_writes import UnseenWrites
from seqsync.torch._split.backward.fsdp1_turns import Fsdp1Call
from seqsync.torch._split.backward.gradients import with_flags
from seqsync.torch._split.backward.reducers import FsdpOptions
from seqsync.torch._split.outputs import lazy
from seqsync.torch._split.outputs.inner_outputs import InnerOutputs
from seqsync.torch._split.phases import OfferTerms
from seqsync.torch._split.prediction.limits import Limits
from seqsync.torch._split.prediction.tokens import Shape
from seqsync.torch._split.sending import contents, own_device, snapshot
from seqsync.torch._split.sending.packing import Packed, StandIn, broadcast, is_dense, pack
from seqsync.torch._split.state import present
from seqsync.torch._split.state.large.lending import LargeCache
from seqsync.torch._split.state.own_weights import OwnWeights
from seqsync.torch._split.state.paths import is_parent, mutables_in
from seqsync.torch._split.state.reach import Reach
from seqsync.torch._split.state.saved import SavedState
from seqsync.torch._split.turns import gaps, other_draws
from seqsync.torch._split.turns.messages import (
    Derivative,
    ForwardMessage,
    OwnerState,
    SentDerivative,
)
from seqsync.torch._split.turns.threads import Surroundings
from seqsync.torch._transport.memory import Download

Method = Callable[[Inputs], Any]  # calls the model as the script has

_OFFLOADED_BYTES = 1 << 26  # from this size on, the copy of an argument waits in host memory
_ON_HOST_ELEMENTS = 1 << 20  # The turn of a longer batch takes far more time than a wait.
_MASKS = {"attention_mask", "position_ids", "cu_seq_lens_q", "cu_seq_lens_k"}
_LABELS = {"labels", "shift_labels"}
_OF_THREADS = {"threading", "_thread", "tensorboard", "tensorboardX"}  # locks and loggers
_NOT_SENT = (_packages.PROCESS_OBJECTS - {"torch", "numpy"}) | _OF_THREADS


def pack_arguments(inputs: Inputs, device: torch.device) -> Packed:
    """Packs a call's arguments, or raises an `UnsupportedError` if they cannot be sent."""
    packed = pack(own_device.hidden_in(inputs, device), "an argument", keeps=_stays_on_rank)
    tensors = list(map(lazy.computed, packed.tensors))
    for x in tensors:
        if not is_dense(x.detach() if type(x) is nn.Parameter else x):
            kind = type(x).__name__ if x.layout == torch.strided else f"{x.layout} tensor"
            raise UnsupportedError(f"an argument cannot be copied between ranks (a {kind})")
    return packed._replace(tensors=tensors)


def _stays_on_rank(value: object) -> bool:
    """Returns whether an argument belongs to its process, as a module does.

    Each rank passes its own such argument, which gets the owner's state as the model does.
    """
    if isinstance(value, types.FunctionType):
        return "<" in value.__qualname__  # pickle names the others
    if isinstance(value, io.IOBase):  # from a readable one, each rank would read its own batch
        return value.closed or not value.readable()
    if isinstance(value, (nn.Module, types.MethodType, *contents.GENERATORS)):
        return True
    return type(value).__module__.partition(".")[0] in _NOT_SENT


def kept_on_rank(packed: Packed) -> list[object]:
    """Returns the arguments that are not sent, since each rank passes its own."""
    return [x for x in packed.references if not isinstance(x, torch.device)]


def objects_of(inputs: Inputs) -> dict[str, Any]:
    """Returns the mutable arguments, and the mutable objects in them, by path."""
    return dict(each for name, x in inputs.items() for each in mutables_in(f"argument {name}", x))


def containers_in(objects: dict[str, Any]) -> dict[str, Any]:
    return {path: x for path, x in objects.items() if not contents.is_opaque(x)}


class Learning(NamedTuple):
    """Says where the turns of a call note their tokens and their memory. See `Limits`."""

    limits: Limits
    kind: object
    position: int

    def measures(self, shape: Shape, is_auto: bool) -> bool:
        """Returns whether a turn with this `shape` counts its memory, which takes the host time."""
        nearest = self.limits.nearest(self.kind, shape, self.limits.predict(shape.sizes))
        return nearest.is_beyond if is_auto else nearest.is_worth_measuring


class CallDetails(NamedTuple):
    """Holds all that the turns need to know of a call, besides its arguments and its state."""

    offer: OfferTerms | None
    needs_padding: bool  # unless the script is known to read only the loss
    runs_whole: bool  # on this rank, beside the turns of others
    only_measures: bool  # The call begins again after a forward pass.
    is_first: bool  # No call of the model has had turns yet.
    learning: Learning | None
    may_allocate: bool  # It is False if earlier turns have not called `torch.empty`.
    changing: set[str] | None  # see `SavedState`
    cache: LargeCache  # likewise
    fsdp1_call: Fsdp1Call | None
    weight_hooks: Sequence[object]  # which run in the turns, and so need the owner's variables too


class SearchHints(NamedTuple):
    """Says what any rank has found in the model. Each takes a costlier way to the same results."""

    may_have_obstacle: bool  # see `SavedState.obstacle`
    may_read_alone: bool
    may_observe_logits: bool
    may_allocate: bool
    has_other_hooks: bool  # than some rank


class CallWeights:
    """Holds the weights that a call can reach, with their `requires_grad` at that time."""

    def __init__(self, modules: Iterable[nn.Module], model: nn.Module) -> None:
        tables = tree.parameter_tables(modules)
        places = {id(p): (table, name, p) for table in tables for name, p in table.items()}
        leaves = [
            (table, name, p) for table, name, p in places.values() if p is not None and p.is_leaf
        ]
        self._flags = [(p, p.requires_grad) for _, _, p in leaves]
        self._trainable = [(table, name, p) for table, name, p in leaves if p.requires_grad]
        self.all = [p for p, _ in self._flags]
        self.trainable = [p for _, _, p in self._trainable]
        # Beside a backbone, the model may have an average of it, which the script updates.
        self.unused = set(map(id, tree.parameters(model))) - set(map(id, self.all))
        self.are_compared = False  # in a turn; `SavedState.weights` notices later changes

    def as_at_call(self) -> contextlib.AbstractContextManager[None]:
        """Gives each weight the `requires_grad` that it had at the call, inside the block.

        A GAN freezes and thaws its networks between a call and its backward pass.
        """
        return with_flags(self._flags)

    def frozen_since(self) -> list[int]:
        """Returns the positions of the `trainable` weights that the script has frozen by now."""
        return [
            i
            for i, (table, name, p) in enumerate(self._trainable)
            if not (p.requires_grad and _in_its_place(table, name, p).requires_grad)
        ]

    def freezing(self, positions: list[int]) -> contextlib.AbstractContextManager[None]:
        """Freezes these `trainable` weights for a backward pass, which then passes them by."""
        places = [self._trainable[i] for i in positions]
        weights = {id(x): x for place in places for x in (place[-1], _in_its_place(*place))}
        return with_flags((p, False) for p in weights.values())


def _in_its_place(table: Any, name: str, p: Tensor) -> Tensor:
    """Returns what a module has in the place of `p`. FSDP2 leaves its root's weights gathered."""
    present = dict(table.items()).get(name)  # That of TorchScript is no dict.
    return present if isinstance(present, nn.Parameter) else p


class Request:
    """Saves all that this rank's call depends on. Creating it is collective.

    Args:
        runtime: That of the model.
        module: The called module, without its wrappers.
        method: Calls it.
        inputs: The script's arguments.
        arguments: The result of `pack_arguments`.
        options: All else.
    """

    def __init__(
        self,
        runtime: Runtime,
        module: nn.Module,
        method: Method,
        inputs: Inputs,
        arguments: Packed,
        options: CallDetails,
    ) -> None:
        if options.fsdp1_call:  # which replaces weights
            tree.forget()
        present.before_call()
        offer = options.offer
        self.runtime = runtime
        self.module = module
        self.method = method
        self.options = options
        self.has_gradients = torch.is_grad_enabled()
        self.has_run = False  # this rank's own forward pass has begun once
        self.returned: ReturnedOutputs | None = None  # if a whole pass may repeat the split one
        self.may_fill_arguments = False  # with a hook, in this rank's own backward pass
        self.inner_outputs = InnerOutputs()  # once the script has them
        self.unseen_writes = UnseenWrites()  # likewise
        self.device = runtime.device  # once, since on CPUs that takes a walk of the model
        self.stream_device = streams.device_of(self.device)
        self.surroundings = Surroundings(self.stream_device)
        self.fsdp_options = FsdpOptions(module, options.fsdp1_call)
        self._kept = kept_on_rank(arguments)
        reach, self.hints = self._search([*self._kept, *options.weight_hooks])
        self.modules = reach.modules
        self.weights = CallWeights(reach.modules, runtime.settings.module)
        # Nothing is known of the purpose of such a call, so it gets the strictest checks.
        self.is_unknown = offer is not None and not offer.is_in_trainer
        self.needs_plain_masks = offer is not None and self._may_repeat_whole(offer)
        if self.is_unknown and reach.outlet:
            raise UnsupportedError(f"it may write to a {reach.outlet}, once in each turn")
        self.own_weights = OwnWeights(runtime, self.stream_device, reach.wait_for_threads)
        outside = reach.weights_beside(runtime.settings.module)
        compare_weights = self.own_weights.start_comparison(self.weights.unused, outside)
        self.state = SavedState(
            reach, options.changing, options.cache, self.is_unknown and not self.has_gradients
        )
        self.present = present.Present(
            self.state, self.stream_device, not self.hints.has_other_hooks
        )
        self._listed_tensors = earlier_tensors.of_process() if options.is_first else None
        self.files = reach.files
        self._needed_generators = other_draws.needed_by(reach)
        lent = self.state.to_lend(runtime.group, self.stream_device)
        compare_weights()  # The GPU has hashed them meanwhile.
        if self.own_weights.obstacle:
            reach.obstacle = self.own_weights.obstacle
            self.hints = self.hints._replace(may_have_obstacle=True)
        self._streams = streams.get_states(self.stream_device)
        on_host = _for_planning(inputs, arguments.tensors, reach.modules)
        owner_state = OwnerState(self._streams, lent, gaps.of(arguments.tensors), on_host)
        state = pack(owner_state, "an attribute", to_send=True)
        self._message = ForwardMessage(arguments, state)
        self._are_copies = False
        # These four are the script's own objects.
        self.state_tensors = state.tensors
        self.argument_tensors = arguments.tensors
        self.argument_objects = objects_of(inputs)
        self.differentiable: list[Tensor | None] = list(self._message.differentiable())
        self.differentiable_arguments = sum(x.requires_grad for x in arguments.tensors)
        if len(self.differentiable) > self.differentiable_arguments:
            self._message = ForwardMessage(arguments, _with_lazy_norms(state, reach.modules))

    def _search(self, others: Sequence[object]) -> tuple[Reach, SearchHints]:
        """Finds the state of the call, with the same large containers on all ranks. Collective."""
        group = self.runtime.group
        reach = Reach(self.module, others)
        # A use that these searches of names miss raises an error.
        uses = reach.names_any("get_rank"), reach.names_any("register_hook", "retain_grad")
        # Any refusal must follow this exchange: only then can all ranks begin the call again.
        digest = zlib.crc32(repr(reach.shapes).encode())
        hooks = zlib.crc32(repr(reach.hook_counts).encode())
        may_allocate = self.options.may_allocate or reach.may_call(new_memory.NAMES)
        own_flags = reach.may_have_obstacle, *uses, may_allocate
        by_rank = group.numbers(digest, hooks, zlib.crc32(repr(reach.links).encode()), *own_flags)
        shapes, all_hooks, links, *flags = zip(*by_rank, strict=True)
        hints = SearchHints._make([*map(any, flags), len(set(all_hooks)) > 1])
        if len(set(links)) > 1 and (obstacle := reach.links.difference(group, reach.uses)):
            reach.obstacle = obstacle
            hints = hints._replace(may_have_obstacle=True)
        if len(set(shapes)) == 1:
            return reach, hints
        # A pass may run the methods of objects that only another rank has.
        names = group.objects({f"{x.__module__}:{x.__qualname__}" for x in reach.classes})
        classes = list(map(_class_named, sorted(set.union(*names) - set.intersection(*names))))
        others = [*others, *classes]
        first = reach  # the later searches do not enter the containers that differ
        # The innermost come first, so that a dict of histories still sends only their tails.
        paths = snapshot.differing(group, reach.shapes)
        paths -= {x for x in paths if is_parent(x, paths)}
        if classes or paths - reach.large.keys():
            reach = Reach(self.module, others, paths)
        if outer := snapshot.differing(group, reach.shapes) - paths - reach.large.keys():
            reach = Reach(self.module, others, paths | outer)
        reach.outlet = first.outlet
        reach.obstacle = first.obstacle
        return reach, hints

    def _may_repeat_whole(self, offer: OfferTerms) -> bool:
        """Returns whether a checkpoint, or one rank's backward pass, may repeat the call."""
        if offer.is_checkpointed:
            return True
        if self.has_gradients:
            return not offer.is_common
        return self.is_unknown and self.module.training

    def new_log(self) -> OperandLog:
        """Returns the log for a forward pass."""
        saved = [x for x in self.state.opaque().values() if type(x) is Tensor]
        earlier = earlier_tensors.EarlierTensors(self._listed_tensors, saved)
        return OperandLog(self.own_weights.log_names, earlier)

    def diverting_draws(self) -> contextlib.AbstractContextManager[None]:
        """Surrounds the turns, and keeps this rank's random streams for its other threads."""
        return other_draws.diverted(self.stream_device, self._needed_generators)

    @property
    def is_derivative(self) -> bool:
        return bool(self._message.derivatives)

    @property
    def has_float16(self) -> bool:
        if self.options.fsdp1_call and self.options.fsdp1_call.has_float16:
            return True
        dtypes = {p.dtype for p in self.weights.all}
        return self.surroundings.has_float16 or torch.float16 in dtypes

    def advanced(self, states: list[Any]) -> list[Any]:
        """Returns the random `states` after the call, with None for each stream that it left alone.

        Another thread may have drawn from such a stream since it was saved.
        """
        pairs = zip(states, self._streams, strict=True)
        return [None if streams.are_equal(new, old) else new for new, old in pairs]

    def with_derivative(self, derivative: Derivative) -> Request:
        """Returns the request for the gradients of this call."""
        wanted = pack(derivative, "a gradient", to_send=True)
        changes = pack(self.present.find_changes(), "an attribute", to_send=True)
        if derivative.create_graph:  # Its backward pass repeats it, after further changes.
            changes = _copied(_same_kind, changes)
        request = copy.copy(self)
        request.inner_outputs = InnerOutputs()
        request.unseen_writes = UnseenWrites()
        request._streams = derivative.streams
        derivatives = *self._message.derivatives, SentDerivative(wanted, changes)
        request._message = self._message._replace(derivatives=derivatives)
        grads = [x for x in wanted.tensors if x.requires_grad]
        request.differentiable = [*self.differentiable, *grads]
        return request

    def receive(self, owner: int, stand_in: StandIn) -> ForwardMessage:
        """Returns copies of the owner's arguments, state and derivatives. Collective."""
        group = self.runtime.group
        is_own = group.rank == owner

        def send(part: Packed, stand_in: StandIn | None = None) -> Packed:
            return broadcast(group, owner, part if is_own else None, self.stream_device, stand_in)

        received = self._message.map(send, functools.partial(send, stand_in=stand_in))
        if is_own:
            self._keep_copies()
        kept = iter(self._kept)
        references = [x or next(kept) for x in received.arguments.references]
        return received._replace(arguments=received.arguments._replace(references=references))

    def copy_own(self) -> ForwardMessage:
        """Returns copies of this rank's own arguments and state, without communication."""
        self._keep_copies()
        return _copies(self._message, _plain_copy)

    def _keep_copies(self) -> None:
        """Copies the script's tensors once, since it may change them before a replay."""
        may_repeat = self.has_gradients or self.is_unknown  # the latter for a KV cache
        if may_repeat and not self._are_copies:
            self._are_copies = True
            self._message = _copies(self._message, _offloaded_copy)

    def watch_writes(self, results: list[Tensor], operands: set[int]) -> None:
        """Watches what the graph of the plain run may have saved, as the call returns.

        `operands` has the ids of the plain tensors that the call has computed with.
        """
        unsaved = self.state.unsaved.values()
        large = [x for x in unsaved if isinstance(x, Tensor) and id(x) in operands]
        self.unseen_writes = UnseenWrites([*self.argument_tensors, *results, *large])

    def forget_script(self) -> None:
        """Lets go of the script's arguments, once the call has returned."""
        self.state_tensors = []
        self.argument_tensors = []
        objects = self.argument_objects.items() if self.may_fill_arguments else ()
        self.argument_objects = {path: x for path, x in objects if not isinstance(x, Tensor)}


def _for_planning(
    inputs: Inputs, tensors: list[Tensor], modules: Iterable[nn.Module]
) -> dict[int, np.ndarray]:
    """Returns host copies of the `tensors` from which a model of transformers plans its attention.

    A later turn would otherwise wait for its GPU, which still runs the previous backward pass.
    """
    by_path = tensors_of(inputs).items()
    names = {id(x): path.rpartition(".")[2] for path, x in by_path if x.is_cuda}
    has_masks = not _MASKS.isdisjoint(names.values())
    if not (has_masks and any(hasattr(x, "base_model_prefix") for x in set(map(type, modules)))):
        return {}
    wanted = {key for key, name in names.items() if name in _MASKS | _LABELS}
    return {
        i: x.cpu().numpy()
        for i, x in enumerate(tensors)
        if id(x) in wanted and not x.is_floating_point() and x.numel() <= _ON_HOST_ELEMENTS
    }


def _class_named(name: str) -> object:
    module, _, qualified_name = name.partition(":")
    return getattr(sys.modules.get(module), qualified_name, None)


def _with_lazy_norms(state: Packed, modules: Iterable[nn.Module]) -> Packed:
    """Sends the results of `weight_norm` and `spectral_norm` only if a pass reads them.

    Their hooks leave them in attributes, and compute new ones before the next use. A turn would
    otherwise hold three more copies of all such weights.
    """
    normalized = {
        id(vars(module).get(hook.name))
        for module in modules
        for hook in compat.hook_tables(module)["forward_pre"].values()
        if type(hook) in (WeightNorm, SpectralNorm)
    }

    def to_send(x: Tensor) -> Tensor:
        if not (id(x) in normalized and type(x) is Tensor and x.grad_fn and x.is_contiguous()):
            return x
        source = lazy.Computed(x.detach().to)
        geometry = torch.empty_like(x, device="meta")
        return lazy.LazyTensor.of(source, geometry, x.device).requires_grad_()

    return state._replace(tensors=list(map(to_send, state.tensors)))


def _copies(message: ForwardMessage, copy_argument: Callable[[Tensor], Tensor]) -> ForwardMessage:
    for_arguments = functools.partial(_copied, copy_argument)
    return message.map(for_arguments, functools.partial(_copied, _same_kind))


def _copied(clone: Callable[[Tensor], Tensor], part: Packed) -> Packed:
    tensors = [clone(x.detach()).requires_grad_(x.requires_grad) for x in part.tensors]
    return part._replace(tensors=tensors)


def _same_kind(x: Tensor) -> Tensor:
    """Returns a copy that is lazy if `x` is, since a repeated pass must run the same operators."""
    if not isinstance(x, lazy.LazyTensor):
        return x.clone()
    return lazy.LazyTensor.of(x.snapshot(), torch.empty_like(x, device="meta"), x.device)


def _plain_copy(x: Tensor) -> Tensor:
    return torch.empty_like(x).copy_(x)


def _offloaded_copy(x: Tensor) -> Tensor:
    """Returns a copy that is in host memory if it is large, such as a dense mask or a video."""
    if not x.is_cuda or x.nbytes < _OFFLOADED_BYTES:
        return x.clone()
    geometry = torch.empty_like(x, device="meta")
    download = Download(x.permute(sorted(range(x.ndim), key=geometry.stride, reverse=True)))
    source = lazy.Computed(lambda device: download.wait().to(device), is_on_host=True)
    return lazy.LazyTensor.of(source, geometry, x.device)
