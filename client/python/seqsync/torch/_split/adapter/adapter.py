"""Splits the calls of a model inside a turn. Outside, each rank may call it as it likes."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import threading
import weakref
from collections.abc import Callable, Iterator

from torch import Tensor, nn

from seqsync._messages import SAME_CALLS
from seqsync._patching import patched
from seqsync.errors import Error, warn
from seqsync.torch import pickles
from seqsync.torch._core import streams
from seqsync.torch._core.context import Context
from seqsync.torch._internals import compat
from seqsync.torch._internals.private_names import TURNS
from seqsync.torch._models.adapter import Adapter, install_adapter
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.call.hooks import count_hooks
from seqsync.torch._models.explain.report import Report
from seqsync.torch._models.layers.module_tree import has_stack
from seqsync.torch._models.memory_options import MemoryOptions
from seqsync.torch._models.verification.comparison import Comparison
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running
from seqsync.torch._split.adapter import error_notes, wrappers
from seqsync.torch._split.adapter.error_notes import FailedTurn
from seqsync.torch._split.sending import own_device
from seqsync.torch._transport.group import Group


@dataclasses.dataclass
class _Process:
    verifying_thread: int | None = None

    @property
    def is_verifying(self) -> bool:
        """Whether this thread runs `verify`, or a backward pass during it."""
        if self.verifying_thread is None:
            return False
        return self.verifying_thread == threading.get_ident() or compat.in_backward()


process = _Process()


@contextlib.contextmanager
def naming_owner(group: Group, owner: int) -> Iterator[None]:
    """Tells whose data to look at, since any rank of the group may meet an error in it."""
    try:
        yield
    except Exception as error:
        rank = group.transport.first_rank + owner
        note = f"seqsync: the ranks of this group were computing the batch of rank {rank}"
        if isinstance(error, Error) and SAME_CALLS in str(error):
            note += (
                "; check that the model does not branch on a value of its own process, such as "
                "the rank, the time or torch.cuda.memory_allocated()"
            )
        error_notes.replace(error, note)
        if turn := running.turn:
            error_notes.set_turn(error, FailedTurn(rank, id(turn.options.called), turn.is_split))
        raise


@pickles.named("TurnAdapter")
class TurnAdapter(Adapter):
    """Routes the calls of a model that trains in turns."""

    is_in_zero = False  # the model is in a wrapper of DeepSpeed or ColossalAI
    why_suspended = "it is outside a turn, or inside unsplit() or generate()"
    remedy_for_inputs = (
        "in a turn, all ranks of a group run the script's code on one rank's batch and global "
        "random streams, so the input must not depend on a generator or a value of each rank"
    )

    @property
    def suspended(self) -> bool:  # type: ignore[override]
        return self.is_inside_unsplit or self.is_idle()

    @property
    def is_inside_unsplit(self) -> bool:
        """Whether the script is inside `unsplit`, or a turn is inside `generate`."""
        return bool(vars(self).get("suspended"))

    def is_idle(self) -> bool:
        return not (_is_in_turn() or process.is_verifying)

    def run_generate(self, model: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
        """Outside a turn, it suspends nothing, since another thread may train meanwhile."""
        if self.is_idle():
            return (yield args, kwargs)
        return (yield from super().run_generate(model, args, kwargs))

    def comparable(self, inputs: Inputs) -> Inputs:
        return own_device.hidden_in(inputs, streams.device_of(self.context.runtime.device))

    def run(self, module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
        if self.is_idle():
            return (yield args, kwargs)  # a call inside this one may still take turns
        return (yield from super().run(module, args, kwargs))

    def _print_first_step(self) -> None:
        with patched(running, "turn", None):  # or another rank's turn would drop the text
            super()._print_first_step()

    def verify(self, model: nn.Module, step: Callable[[], Tensor]) -> str:
        with (
            patched(process, "verifying_thread", threading.get_ident()),
            operand_log.recording(None),
        ):
            return super().verify(model, step)

    def _comparison(self, model: nn.Module, step: Callable[[], Tensor]) -> Comparison:
        comparison = super()._comparison(model, step)
        has_hooks = any(kind == "parameter" for _, kind in count_hooks(model, with_parameters=True))
        comparison.has_free_gradients = not (self.is_in_zero or has_hooks)
        return comparison

    def _run_on_all_ranks(
        self, module: nn.Module, args: Args, kwargs: Kwargs, inputs: Inputs
    ) -> Wrapping:
        is_turn = _is_in_turn() and not process.is_verifying
        self._confine_hooks()
        try:
            result = yield from super()._run_on_all_ranks(module, args, kwargs, inputs)
        except Error as error:
            if error.code != "PARAMETER_MISMATCH":
                raise
            raise Error(
                f"{error}; in turns, seqsync does not average gradients, so check that DDP, FSDP2, "
                "ZeRO or the script does",
                error.code,
            ) from None
        if is_turn:
            self._warn_of_other_masks()
            if self.latest:
                self.latest.is_differentiable = _is_in_turn
        return result

    def _confine_hooks(self) -> None:
        """Keeps this context's hooks on weights out of whole calls, and of other groups' turns."""
        references = weakref.ref(self), weakref.ref(self.context)

        def is_idle() -> bool:
            adapter = references[0]()
            return adapter is None or adapter.is_idle() or adapter.context is not references[1]()

        self.context.runtime.backward.gradients.is_idle = is_idle

    def _warn_of_other_masks(self) -> None:
        turn = running.turn
        assert turn
        will_run_whole = turn.options.needs_plain_masks
        dropout = self.context.runtime.dropout
        if dropout.has_other_masks and not (will_run_whole or turn.only_measures):
            warn(
                f"{type(self.context.module).__name__} has {dropout.cause}, whose masks a split "
                "call draws in its own way, from the same distribution. On a GPU, that also moves "
                "later draws from the GPU's generator; to compare weights with those of an unsplit "
                "run, set the dropout to 0",
                key=("other masks", dropout.cause),
            )


def _is_in_turn() -> bool:
    return running.turn is not None and running.turn.is_split


@pickles.named("PlainRunContext")
class PlainRunContext(Context):
    """Leaves each rank its weights and buffers, as the run without seqsync does."""

    def _make_ranks_equal(self) -> None:
        self.runtime.equalize(overwrites=False)


def reports() -> list[tuple[TurnAdapter, Report]]:
    """Returns what `explain` says of each model that trains in turns, for seqsync-compare."""
    adapters = [x for x in Adapter.of_process() if isinstance(x, TurnAdapter)]
    adapters.sort(key=lambda x: type(x.context.module).__name__)
    return [(x, x.record.report(x.context.module, x.latest)) for x in adapters]


def adapter_for(module: nn.Module, size: int, memory_options: MemoryOptions) -> TurnAdapter:
    """Returns the adapter for turns of `module` in groups of `size` ranks. Collective if new."""
    TURNS.check()
    inner = wrappers.unwrap(module)
    adapter = Adapter.of(inner) or next(iter(Adapter.containing([inner])), None)
    if adapter is None:
        # Whatever averages the gradients without turns also does so with them.
        context = PlainRunContext(
            inner,
            same_rng=False,
            average_gradients=False,
            cp_size=size,
            transport=os.environ.get("SEQSYNC_TURNS_TRANSPORT", "auto"),
        )
        memory_options.apply(context)
        adapter = TurnAdapter(context)
        install_adapter(adapter)
    if not isinstance(adapter, TurnAdapter):
        name = type(inner).__name__
        raise Error(f"{name} cannot train in turns after parallelize; remove that call")
    if not adapter.context.runtime.jobs.has_joined:  # it comes from a pickle of an older release
        adapter.context.cp_size = size
    adapter.is_in_zero |= wrappers.has_zero(module)
    return adapter


def can_be_called(module: nn.Module) -> bool:
    """A module that only holds LoRA weights has neither `forward` nor layers to call one by one."""
    has_forward = type(module).forward is not nn.Module.forward or "forward" in vars(module)
    return has_forward or has_stack(module)
