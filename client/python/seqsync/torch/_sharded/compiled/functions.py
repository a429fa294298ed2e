"""Compiles the recorded graph of a stretch. Equal graphs share one compiled function."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence

from torch import Tensor, fx

from seqsync.torch._internals import symbolic
from seqsync.torch._sharded.compiled.recorder import Recorder
from seqsync.torch._sharded.operators import Function

# Does what the user's `torch.compile` does. Those with equal backends and options compare equal.
Compiler = Callable[[Function], Function]

_CACHED = 1024
_compiled: dict[Hashable, Function] = {}


def function_of(module: fx.GraphModule, recorder: Recorder, compiler: Compiler | None) -> Function:
    """Returns the function that runs the `module` that `recorder` has made, compiled or not."""
    if compiler is None or not recorder.operators:
        return module.forward
    inputs = [x.fake for x in recorder.used]
    # With the types in the key, Dynamo's limit on recompilations counts each kind of layer alone.
    types = tuple((x.dtype, x.requires_grad, x.shape[-1:] if _is_static(x) else ()) for x in inputs)
    key = compiler, module.code, tuple(node.target for node in module.graph.nodes), types
    if key not in _compiled:
        if len(_compiled) >= _CACHED:
            del _compiled[next(iter(_compiled))]
        _compiled[key] = compiler(module.forward)
    return _WithVaryingAxes(_compiled[key], inputs)


def _is_static(x: Tensor) -> bool:
    return x.requires_grad and all(type(size) is int for size in x.shape)


class _WithVaryingAxes:
    """Tells Dynamo which axes vary, or it would first compile for this batch's sizes."""

    def __init__(self, function: Function, inputs: Sequence[Tensor]) -> None:
        self._function = function
        self._axes = {}
        for position, x in enumerate(inputs):
            if axes := [axis for axis, size in enumerate(x.shape) if symbolic.name_of(size)]:
                self._axes[position] = axes

    def __call__(self, *arguments: Tensor) -> object:
        for position, axes in self._axes.items():
            symbolic.expect_other_sizes(arguments[position], axes)
        return self._function(*arguments)
