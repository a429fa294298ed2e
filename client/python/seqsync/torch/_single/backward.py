"""Lets the script's backward pass lead those of the helpers.

All ranks have the same graph between its *entries*, where a plain tensor has become an operand, and
its *exits*, where a whole result has gone to the script. Only the script has the rest.

On one thread, autograd runs nodes in the reverse order of their creation, so all ranks reach the
same collectives. Before each of them they `meet`: a helper obeys orders until the script has come
to the same node. The script may therefore run any code between two nodes, such as a recomputation.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync._holds import Hold
from seqsync._patching import around, patched
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.attention import device, host, script
from seqsync.torch._core.averaging.backward import BackwardPasses
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.logits import head_chunks, trace
from seqsync.torch._sharded.rules import halos
from seqsync.torch._single import gpu_thread, helper, messages, overlap, patches, settings, signals
from seqsync.torch._single.process import Box, is_shared, lock, number_of, process, register
from seqsync.torch._transport import group

# The backward methods of these communicate, or run a pass of their own that may.
_COMMUNICATING = (
    *(group.LinearMap, halos.JoinAgain),
    *(host.HostAttention, device.DeviceAttention, script.ToHeads, script.ToTokens),
)
_OF_LOGITS = head_chunks.Chunks, trace.Switch  # likewise, but they take None for a gradient
OF_SHARD = "seqsync shard"  # in the metadata of a node that the script's code has got
_IS_NAMED = "_seqsync_is_named"
_BUSY_SECONDS = 0.002  # of a wait for the GPU, after which it sleeps between two looks
_POLL_SECONDS = 0.0001

# The script's nodes at the border of the common graph, each with the box of a helper's own end
entries: weakref.WeakKeyDictionary[Any, Box] = weakref.WeakKeyDictionary()
exits: weakref.WeakKeyDictionary[Any, Box] = weakref.WeakKeyDictionary()
checkpoints: weakref.WeakSet[Any] = weakref.WeakSet()  # which may send orders, even without an exit
before_pass: list[Callable[[], None]] = []  # in the script, before the helpers join a pass
after_pass: list[Callable[[], None]] = []  # likewise, once its GPU has finished a pass


@dataclasses.dataclass
class _Pass:
    retains_graph: bool
    creates_graph: bool
    is_pruned: bool  # by `inputs`
    accumulates: bool  # or else it returns the gradients of its inputs
    has_begun: bool  # in the helpers too
    targets: list[Box]  # the sharded ones among its inputs
    undo: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)


class _Thread(threading.local):
    present: _Pass | None = None
    is_next_begun = False  # The helpers' reentrant checkpoint begins the next pass by itself.
    next_targets: Sequence[Box] = ()
    is_active = False


class PassCounts:
    of_script = 0
    begun = 0  # that all ranks have joined
    whole_call = ""  # says why the latest long call has run whole
    activity = threading.RLock()  # is held during a split call or a pass


thread = _Thread()


@functools.cache
def install() -> None:
    """Has all ranks meet before each collective of a backward pass."""
    for cls in *_COMMUNICATING, *_OF_LOGITS:
        is_of_logits = cls in _OF_LOGITS
        forward = around(cls.forward, _numbered if is_of_logits else _noting_outputs)
        backward = around(cls.backward, _backward_of_node if is_of_logits else _unless_none)
        cls.forward = staticmethod(forward)  # type: ignore[method-assign]
        cls.backward = staticmethod(backward)  # type: ignore[method-assign]
    for name in "begin", "leave":
        setattr(BackwardPasses, name, after_meeting(name, getattr(BackwardPasses, name)))


def new_anchor() -> Tensor:
    return torch.empty(0, device="cpu", requires_grad=True)


def note_border(node: Any, nodes: weakref.WeakKeyDictionary[Any, Box], own: object) -> None:
    """A helper keeps its `own` end of the graph for as long as the script has its `node`."""
    box = register(Box())
    if process.helpers:
        nodes[node] = box
    else:
        box.value = own


def meet(place: object, value: Any = None) -> Any:
    """Returns the script's `value` once all ranks are at `place`. The script holds the lock."""
    if process.helpers:
        if not (thread.present and thread.present.has_begun):
            raise UnsupportedError("a gradient has reached a shard without its sharded tensor")
        messages.release((place, value))
        return value
    found, value = helper.serve()
    if found != place:
        raise Error(f"the script's backward pass is at {found}, but a helper's at {place}")
    return value


def after_meeting(place: object, function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps code that communicates, and that a backward pass may run outside any order."""
    return functools.wraps(function)(lambda *arguments: _met(place, function, *arguments))


def _met(place: object, function: Callable[..., Any], *arguments: object) -> Any:
    if running.is_agreed:
        return function(*arguments)
    with lock:
        meet(place)
        return messages.on_all_ranks(None, function, *arguments)


def _numbered(forward: Callable[..., Any], ctx: Any, *arguments: object) -> Any:
    ctx.order = process.orders
    return _met("a collective", forward, ctx, *arguments)


def _backward_of_node(backward: Callable[..., Any], ctx: Any, *grads: Tensor) -> Any:
    return _met((type(ctx).__name__, ctx.order), backward, ctx, *grads)


def _noting_outputs(forward: Callable[..., Any], ctx: Any, *arguments: object) -> Any:
    ctx.set_materialize_grads(False)
    result = _numbered(forward, ctx, *arguments)
    outputs = result if isinstance(result, tuple) else [result]
    ctx.output_forms = [(y.shape, y.dtype, y.device) for y in outputs]
    return result


def _unless_none(backward: Callable[..., Any], ctx: Any, *grads: Tensor | None) -> Any:
    """Passes the script's None on, since an optimizer skips a weight only without a gradient."""
    pairs = zip(grads, ctx.output_forms, strict=True)
    filled = [
        torch.zeros(shape, dtype=dtype, device=device) if grad is None else grad
        for grad, (shape, dtype, device) in pairs
    ]
    if running.is_agreed:
        return backward(ctx, *filled)
    with lock:
        if not meet((type(ctx).__name__, ctx.order), any(x is not None for x in grads)):
            return (None,) * len(ctx.needs_input_grad)
        return messages.on_all_ranks(None, backward, ctx, *filled)


# The script


def run_engine(
    engine: Callable[..., Any],
    roots: Sequence[Any],
    grads: Sequence[Any],
    retains_graph: bool,
    creates_graph: bool,
    inputs: Sequence[Any],
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Takes the place of the function in which each of the script's passes begins."""
    arguments = roots, grads, retains_graph, creates_graph, inputs, *args
    PassCounts.of_script += 1
    if running.is_agreed or not (exits or checkpoints):
        with naming_whole_call():
            return engine(*arguments, **kwargs)
    if any(OF_SHARD in x.node.metadata for x in (*roots, *inputs) if not isinstance(x, Tensor)):
        raise UnsupportedError(
            "the GradientEdge of a sharded tensor leads only to the script's shard; pass the tensor"
        )
    if messages.thread.checkpoint:  # All ranks would have to stop in the middle of this pass.
        messages.thread.checkpoint.never_stop_early()
    has_begun, thread.is_next_begun = thread.is_next_begun, False
    targets, thread.next_targets = list(thread.next_targets), ()
    options = retains_graph, creates_graph, bool(inputs), kwargs["accumulate_grad"]
    present = _Pass(*options, has_begun, targets)
    if thread.present or not any(isinstance(x, Tensor) and x.is_cuda for x in (*roots, *grads)):
        return _lead(present, functools.partial(engine, *arguments, **kwargs))
    run = functools.partial(compat.run_engine, *arguments, **kwargs)
    return _lead_on_gpu_thread(engine, present, run)


def _lead_on_gpu_thread(engine: Callable[..., Any], present: _Pass, run: Callable[[], Any]) -> Any:
    """The nodes that a pass creates must have the same order among the others as in a helper."""
    first_node = compat.next_node_number()

    def lead() -> tuple[Any, int]:
        gpu_thread.number_nodes_from(first_node)
        with patched(thread, "is_active", True), signals.leading():
            return _lead(present, run), compat.next_node_number()

    # A split call of another thread may need the GPU's thread too, and so must end first.
    with _exclusive(), signals.watching():
        result, next_node = gpu_thread.run(engine, process.device, lead)
    gpu_thread.number_nodes_from(next_node)
    return result


def _lead(present: _Pass, run: Callable[[], Any]) -> Any:
    # With a thread for each device, the order of the nodes would depend on their speeds.
    with torch.autograd.set_multithreading_enabled(False), present.undo:
        with patched(thread, "present", present), patched(running, "call", None):
            try:
                with naming_whole_call():
                    return run()
            except BaseException as error:
                if present.has_begun:
                    messages.give_up(error)
                raise


@contextlib.contextmanager
def naming_whole_call() -> Iterator[None]:
    """Adds to a lack of memory why the latest long call has run whole, if it has."""
    try:
        yield
    except torch.cuda.OutOfMemoryError as error:
        if PassCounts.whole_call and _IS_NAMED not in vars(error):  # Passes may be nested.
            vars(error)[_IS_NAMED] = True
            error.args = (f"{error}\nseqsync: {PassCounts.whole_call}",)
        raise


def begin() -> None:
    """Has the helpers join the running pass, from the exits that it is going to reach."""
    present = thread.present
    if present is None:
        raise UnsupportedError("this backward pass has bypassed torch.autograd.backward and grad")
    if present.has_begun:
        return
    if mode := patches.unknown_mode():
        raise UnsupportedError(
            f"{mode} surrounds the backward pass of a split call, and would see only the script's "
            "shard; enter it before the model's call, which then runs whole"
        )
    now = compat.running_node()

    def reached(nodes: weakref.WeakKeyDictionary[Any, Box]) -> list[Box]:
        return [box for x, box in list(nodes.items()) if x is now or compat.will_run(x)]

    roots = reached(exits)
    for box in roots:
        number_of(box)  # which raises if its helpers are gone
    leaves = [x for x in reached(entries) if is_shared(x)] if present.is_pruned else None
    present.undo.enter_context(active())
    for prepare in before_pass:
        prepare()
    present.has_begun = True
    PassCounts.begun += 1
    options = present.retains_graph, present.creates_graph, present.accumulates
    messages.tell(_follow, roots, leaves, present.targets, *options)
    compat.after_backward(_end)


@contextlib.contextmanager
def active() -> Iterator[None]:
    """Surrounds a split call or a backward pass. A daemon's restart waits for its end."""
    session = process.context.runtime.jobs.current.session
    hold = Hold(lambda: [session])
    with _exclusive():
        try:
            hold.acquire()
            with settings.sharing_cores(), signals.watching():
                yield
        finally:
            hold.release()


@contextlib.contextmanager
def _exclusive() -> Iterator[None]:
    if thread.is_active:
        yield
        return
    seconds = process.context.runtime.jobs.current.session.step_timeout
    if not PassCounts.activity.acquire(timeout=seconds):
        raise Error("TIMEOUT: another thread does not end its split call", "TIMEOUT")
    try:
        with patched(thread, "is_active", True):
            yield
    finally:
        PassCounts.activity.release()


def _end() -> None:
    with compat.outside_transforms():
        _met("the end", confirm)


def confirm() -> None:
    """Ends a pass. After a helper's death, NCCL's collectives end with wrong values. Collective."""
    wait_for_gpu()
    overlap.end_pass()
    if len({layouts for (layouts,) in process.group.numbers(process.layouts)}) > 1:
        raise Error("the script and its helpers have split a tensor in different ways")
    for check in after_pass if process.helpers else ():
        check()


def wait_for_gpu() -> None:
    """The script's signal handlers cannot run while it waits inside CUDA."""
    if process.device.type != "cuda":
        return
    end = torch.cuda.current_stream().record_event()
    if not process.helpers:
        end.synchronize()
        return
    busy_until = time.monotonic() + _BUSY_SECONDS
    while not end.query():  # The thread that watches the collectives has the deadline.
        process.script.check()
        time.sleep(0 if time.monotonic() < busy_until else _POLL_SECONDS)
    process.script.check()


# A helper


class _First(torch.autograd.Function):
    """Is the first node of a helper's pass, since it is created last."""

    @staticmethod
    def forward(ctx: Any, anchor: Tensor) -> Tensor:
        return anchor.clone()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> None:
        compat.after_backward(_end)


def _follow(
    roots: list[Box],
    leaves: list[Box] | None,
    targets: list[Box],
    retains_graph: bool,
    creates_graph: bool,
    accumulates: bool,
) -> None:
    PassCounts.begun += 1
    anchor = new_anchor()
    with torch.enable_grad():
        tensors = [compat.raw_apply(_First)(anchor), *(x.value for x in roots)]
    grads = [x.detach() for x in tensors]  # All are empty.
    inputs = [*(x.value for x in (*targets, *(leaves or ()))), anchor]
    options = grads, retains_graph, creates_graph
    with torch.autograd.set_multithreading_enabled(False):
        if accumulates:
            torch.autograd.backward(tensors, *options, inputs=None if leaves is None else inputs)
            return
        found = torch.autograd.grad(tensors, inputs, *options, allow_unused=True)
    for box, grad in zip(targets, found, strict=False):
        box.value = grad
