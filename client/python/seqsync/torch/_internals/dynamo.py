"""The private parts of Dynamo through which it captures a graph of sharded tensors.

Names are looked up on use, so this file imports with every supported version of PyTorch.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import operator
import weakref
from collections.abc import Callable, Hashable
from types import CodeType
from typing import Any, NamedTuple, NoReturn, cast

import torch
import torch.utils.checkpoint
from torch import Tensor, fx

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._internals.private_names import CAPTURE

Function = Callable[..., Any]

# Only these files of seqsync have functions in which a graph is meant to begin.
_BEGIN_GRAPHS = "seqsync.torch._internals.dynamo_nodes", "seqsync.torch._models.wrap"

_CAPTURES_MAX = 256  # of one function for tiles; some versions capture it again for each layer

# Why Dynamo has given up on a function, which then runs uncompiled. The latest comes last.
failures: weakref.WeakKeyDictionary[CodeType, str] = weakref.WeakKeyDictionary()

# The functions that begin no graph for tiles, and why, by the `_structure` of their module.
_uncaptured: weakref.WeakKeyDictionary[CodeType, dict[Hashable, str]] = weakref.WeakKeyDictionary()


def is_capturing() -> bool:
    """Whether Dynamo calls the running function on fake tensors, to learn its result's shape."""
    return torch._guards.TracingContext.try_get() is not None


def is_disabled(function: Function) -> bool:
    """Whether `function`, or one that it wraps, is under a recursive `torch.compiler.disable`."""

    def is_marked(x: Function) -> bool:
        return getattr(x, "_torchdynamo_disable_recursive", False)

    return is_marked(inspect.unwrap(function, stop=is_marked))


@compat.never_begins_graph
def call_with_compiler(compiler: object, function: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Calls `function` under a `compiler` that `compat.set_compiler` has returned."""
    previous = compat.set_compiler(compiler)
    try:
        return function(*args, **kwargs)
    finally:
        compat.set_compiler(previous)


@dataclasses.dataclass(frozen=True)
class Compiler:
    """Compiles a function with the backend and the options of the script's `torch.compile`."""

    backend: Function = dataclasses.field(hash=False)  # PyTorch's can be compared, but not hashed

    @property
    def is_eager(self) -> bool:
        """Whether the backend is "eager", which runs a graph as it is."""
        if self.backend is _run_as_it_is:
            return True
        return getattr(self.backend, "compiler_fn", None) is torch._dynamo.lookup_backend("eager")

    def __call__(self, function: Function) -> Function:
        return cast(Function, torch._dynamo.optimize(self.backend)(function))

    def kernel(self, function: Function, caller: fx.Graph) -> Function:
        """Compiles `function` into one graph, whose sizes are static if those of `caller` are."""
        values = (node.meta.get("example_value") for node in caller.nodes)
        is_static = not any(isinstance(value, torch.SymInt | torch.SymFloat) for value in values)
        dynamic = False if is_static else None
        optimize = torch._dynamo.optimize(self.backend, nopython=True, dynamic=dynamic)
        return cast(Function, optimize(function))


def _run_as_it_is(module: fx.GraphModule, _inputs: object) -> Function:
    """The backend of `capture_only`."""
    return module.forward


class _CaptureOnly:
    """A compiler for `compat.set_compiler`, which runs the captured graphs as they are.

    The script has not asked for Dynamo, so a function on which it fails runs uncompiled.
    """

    def __init__(self) -> None:
        context = torch._dynamo.optimize(_run_as_it_is)
        # The script's calls that are not split stay uncompiled; see `compat.uses_compile`.
        torch._dynamo.eval_frame.cached_backends.pop(id(_run_as_it_is), None)
        # By this name, Dynamo finds the backend. TORCHDYNAMO_DISABLE=1 leaves none.
        self._torchdynamo_orig_backend = getattr(context, "callback", None)

    def __call__(self, frame: Any, *state: object) -> object:
        reasons = _uncaptured.get(frame.f_code)
        if reasons and (reason := reasons.get(_structure(_module_of(frame)))):
            failures[frame.f_code] = reason
            return _skip_once(with_callees=_has_only_leaves(_module_of(frame)))
        with torch._dynamo.config.patch(
            suppress_errors=True,
            recompile_limit=_CAPTURES_MAX,
            accumulated_recompile_limit=_CAPTURES_MAX,
        ):
            return self._torchdynamo_orig_backend(frame, *state)  # type: ignore[misc]


@functools.cache
def capture_only() -> object:
    """Returns the compiler for layers that run in tiles, unless the script has its own."""
    compiler = _CaptureOnly()
    return compiler if compiler._torchdynamo_orig_backend else None


def is_capture_only(compiler: object) -> bool:
    return type(compiler) is _CaptureOnly


def is_for_tiles(graph: Any) -> bool:
    """Whether Dynamo traces `graph` for `capture_only`, and not for the script's compiler."""
    return _backend_of(graph) is _run_as_it_is


def leave_uncaptured(frame: Any, reason: str) -> NoReturn:
    """Breaks a graph for tiles, and lets neither `frame` nor its callers begin another.

    Layers of different kinds share a class and decorators. So this holds only for modules like
    those that are being traced.
    """
    root = _module_of(frame.output.root_tx)
    modules = [None, *(root.modules() if root is not None else ())]
    reasons = dict.fromkeys(map(_structure, modules), reason)
    while frame is not None:
        _uncaptured.setdefault(frame.f_code, {}).update(reasons)
        frame = frame.parent
    raise torch._dynamo.exc.Unsupported(reason)


def _skip_once(with_callees: bool) -> object:
    """Returns the answer of a compiler with which this call of a function runs uncaptured."""
    types: Any = torch._dynamo.types
    for_callees = types.FrameAction.SKIP if with_callees else types.FrameAction.DEFAULT
    strategy = types.FrameExecStrategy(types.FrameAction.SKIP, for_callees)
    return types.ConvertFrameReturn(strategy, apply_to_code=False)


def _has_only_leaves(module: torch.nn.Module | None) -> bool:
    """Graphs of single projections and norms would cost time, and save next to no memory."""
    if module is None:
        return False
    return not any(list(child.children()) for child in module.children())


def _structure(module: torch.nn.Module | None) -> Hashable:
    """Names stand for the classes, which must not be kept alive."""
    return None if module is None else tuple(type(x).__name__ for x in module.modules())


class Captured(NamedTuple):
    """A graph on its way from Dynamo to the backend."""

    name: str  # of the function in which it begins
    module: fx.GraphModule
    compiler: Compiler
    has_sharded_input: bool
    is_flex: bool  # the function is `flex_attention` itself


def capture_methods(
    kind: type[Tensor], only_flex: bool, take: Callable[[Captured], Function | None]
) -> list[tuple[object, str, Function]]:
    """Returns methods with which Dynamo takes a tensor of type `kind` for a plain one.

    `take` sees every graph. It returns the function to run, or None to leave it to the backend.
    """
    from torch._dynamo.output_graph import OutputGraph
    from torch._dynamo.variables.builder import VariableBuilder

    wrap = VariableBuilder._wrap
    call_compiler = OutputGraph.call_user_compiler
    is_skipped = torch._dynamo.trace_rules.check

    def wrap_input(builder: Any, value: Any) -> Any:
        if type(value) is kind:
            with CAPTURE.reading():
                if not only_flex or _begins_in_flex(builder.tx.output):
                    return _wrap_as_plain(builder, value)
        if isinstance(value, torch._ops.HigherOrderOperator) and value.name() == "flex_attention":
            _leave_flex_to_script(builder.tx.output)
        return wrap(builder, value)

    @CAPTURE.reading()
    def compile_graph(graph: Any, module: fx.GraphModule, *args: Any, **kwargs: Any) -> Any:
        captured = Captured(
            name=_name_of(graph.root_tx),
            module=module,
            compiler=Compiler(_backend_of(graph)),
            has_sharded_input=has_sharded_input(graph),
            is_flex=_begins_in_flex(graph),
        )
        function = take(captured)
        if function is None:
            if not only_flex:
                _guard_outside_call(graph)
            return call_compiler(graph, module, *args, **kwargs)
        if not only_flex:
            _guard_absent_hooks(graph)
            _guard_functions(graph, module)
        return function

    def skips(*args: Any, **kwargs: Any) -> bool:
        return _is_own_backward(kwargs.get("frame")) or is_skipped(*args, **kwargs)

    return [
        (torch._dynamo.trace_rules, "check", skips),
        (VariableBuilder, "_wrap", wrap_input),
        (OutputGraph, "call_user_compiler", compile_graph),
    ]


def _leave_flex_to_script(graph: Any) -> None:
    """Breaks a graph of `capture_only`, in which FlexAttention would lose its compiled kernel."""
    if is_for_tiles(graph) and not _begins_in_flex(graph):
        raise torch._dynamo.exc.Unsupported("FlexAttention runs with the script's own backend")


def checkpoint_entry(is_in_call: Callable[[], bool]) -> list[tuple[object, str, Function]]:
    """Returns an entry to `checkpoint` that keeps the compiler on for the function inside.

    If Dynamo cannot trace a checkpoint, it calls it, and PyTorch's entry switches the compiler off.
    """
    body = inspect.unwrap(torch.utils.checkpoint.checkpoint)
    uncompiled = compat.uncompiled(body)

    @compat.never_begins_graph
    def enter(*args: Any, **kwargs: Any) -> Any:
        compiler = compat.set_compiler(None)
        try:
            if compiler and args and is_in_call():
                args = functools.partial(call_with_compiler, compiler, args[0]), *args[1:]
            return uncompiled(*args, **kwargs)
        finally:
            compat.set_compiler(compiler)

    return [(body, "__dynamo_disable", enter)]


def method_lookup(is_replaced: Callable[[str], bool]) -> list[tuple[object, str, Function]]:
    """Returns a lookup with which Dynamo makes one node of a method that the script has replaced.

    For an input of the graph, it would trace the replacement. The node for the original method
    inside would then call the replacement once more, since a graph calls methods by name.
    """
    variable = torch._dynamo.variables.TensorVariable
    look_up = variable.dynamic_getattr

    def look_up_unless_replaced(tensor: Any, tx: Any, name: str) -> Any:
        if is_replaced(name) and not is_disabled(getattr(Tensor, name)):
            raise NotImplementedError  # as for a tensor that the graph has computed
        return look_up(tensor, tx, name)

    return [(variable, "dynamic_getattr", look_up_unless_replaced)]


def compilation_entry(before: Callable[[], None]) -> list[tuple[object, str, Function]]:
    """Returns a function that calls `before`, compiles a frame, and keeps `failures` current."""
    convert_frame = torch._dynamo.convert_frame
    compile_frame = convert_frame._compile

    @functools.wraps(compile_frame)
    def compile_and_record(code: CodeType, *args: Any, **kwargs: Any) -> Any:
        before()
        failures.pop(code, None)
        try:
            return compile_frame(code, *args, **kwargs)
        except Exception as error:
            failures[code] = _summary(error)
            raise

    return [(convert_frame, "_compile", compile_and_record)]


def _summary(error: Exception) -> str:
    """Returns the title and the explanation of Dynamo's message, without its hints."""
    lines = [line.strip() for line in str(error).splitlines()] or [type(error).__name__]
    explanations = [line for line in lines if line.startswith("Explanation: ")]
    return ". ".join([lines[0], *explanations[:1]]).replace("Explanation: ", "").rstrip(".")


def symbol_search(kind: type[Tensor]) -> list[tuple[object, str, Function]]:
    """Returns a search for symbolic sizes that reads only the shape of a tensor of type `kind`.

    Eager `flex_attention` searches its operands, and reading `storage_offset` would gather them.
    """
    from torch.fx.experimental import symbolic_shapes

    search = symbolic_shapes._iterate_exprs

    def search_shape(value: Any) -> Any:
        return search(value.shape if type(value) is kind else value)

    return [(symbolic_shapes, "_iterate_exprs", search_shape)]


def _is_own_backward(frame: Any) -> bool:
    """In a compiled training step, Dynamo would compile the collectives of the backward pass."""
    if frame is None or not compat.in_backward():
        return False
    home = str(frame.f_globals.get("__name__"))
    return home.startswith("seqsync.") and home not in _BEGIN_GRAPHS


def has_sharded_input(graph: Any) -> bool:
    return hasattr(graph, "stand_ins")


def open_graphs(graph: Any) -> list[fx.Graph]:
    """Returns the graph that Dynamo is tracing, and the inner ones that it has begun."""
    return [tracer.graph for tracer in graph.tracers]


def _module_of(frame: Any) -> torch.nn.Module | None:
    """Returns the first argument of a method or of its decorator, if that is a module."""
    code = frame.f_code
    first = frame.f_locals.get(code.co_varnames[0]) if code.co_varnames else None
    if not code.co_argcount and isinstance(first, tuple) and first:  # it takes only `*args`
        first = first[0]
    return first if isinstance(first, torch.nn.Module) else None


def _name_of(frame: Any) -> str:
    """Names a method by the class of its module, since it may be a library's decorator."""
    code = frame.f_code
    module = _module_of(frame)
    if module is not None and (not code.co_argcount or "forward" in code.co_name):
        return f"{type(module).__name__}.forward"
    return str(getattr(code, "co_qualname", code.co_name))


def _backend_of(graph: Any) -> Function:
    splitter = getattr(graph.compiler_fn, "__self__", None)  # DDP's, which has the backend
    backend = getattr(splitter, "backend_compile_fn", graph.compiler_fn)
    while hasattr(backend, "_torchdynamo_orig_backend"):
        backend = backend._torchdynamo_orig_backend
    return cast(Function, backend)


def _begins_in_flex(graph: Any) -> bool:
    frame = graph.root_tx
    in_module = frame.f_globals.get("__name__") == "torch.nn.attention.flex_attention"
    return in_module and frame.f_code.co_name in ("flex_attention", "_flex_attention_hop_wrapper")


def _guard_outside_call(graph: Any) -> None:
    """Keeps a graph that calls modules out of split calls, where a hook must see their inputs."""
    builder = torch._dynamo.guards.GuardBuilder
    calls_modules = any(x.create_fn is builder.EMPTY_NN_MODULE_HOOKS_DICT for x in graph.guards)
    home = torch.nn.modules.module
    if not calls_modules or graph.export or _patches.INPUT_HOOK in home._global_forward_pre_hooks:
        return
    source = graph.root_tx.import_source(home.__name__)
    hooks = torch._dynamo.source.AttrSource(source, "_global_forward_pre_hooks")
    is_absent = functools.partial(builder.DICT_NOT_CONTAINS, key=_patches.INPUT_HOOK)
    graph.guards.add(hooks.make_guard(is_absent))


def _guard_absent_hooks(graph: Any) -> None:
    """Dynamo omits these guards. A layer with a hook would then run the graph of one without."""
    builder = torch._dynamo.guards.GuardBuilder
    for guard in list(graph.guards):
        if guard.create_fn is builder.EMPTY_NN_MODULE_HOOKS_DICT:
            graph.guards.add(guard.originating_source.make_guard(builder.SEQUENCE_LENGTH))


def public_names(node: fx.Node) -> list[tuple[object, str]]:
    """Returns the namespaces and names under which a script could replace `node`'s function."""
    names: list[tuple[object, str]]
    if node.op == "call_method":
        names = [(Tensor, str(node.target))]
    elif node.op == "call_function":
        name = getattr(node.target, "__name__", "")
        is_operator = node.target is getattr(operator, name, None)
        homes: list[object] = [Tensor] if is_operator else [torch, torch.nn.functional]
        names = [(home, f"__{name}__" if is_operator else name) for home in homes]
    else:
        return []
    return [(home, name) for home, name in names if callable(getattr(home, name, None))]


def _guard_functions(graph: Any, module: fx.GraphModule) -> None:
    """Dynamo assumes that PyTorch's functions never change, but a stretch calls them by name.

    A function that the script has since replaced would then get this rank's tokens alone.
    """
    attribute = torch._dynamo.source.AttrSource
    package = graph.root_tx.import_source("torch")
    sources: dict[object, Any] = {
        torch: package,
        Tensor: attribute(package, "Tensor"),
        torch.nn.functional: graph.root_tx.import_source("torch.nn.functional"),
    }
    graphs = [x.graph for x in module.modules() if isinstance(x, fx.GraphModule)]
    names = {pair for inner in graphs for node in inner.nodes for pair in public_names(node)}
    for home, name in names:
        source = attribute(sources[home], name)
        graph.guards.add(source.make_guard(torch._dynamo.guards.GuardBuilder.ID_MATCH))


def _wrap_as_plain(builder: Any, x: Tensor) -> Any:
    """Adds an input to the graph that has the shape of `x`, and is guarded to have its type."""
    with torch._C.DisableTorchFunction():
        dispatch_keys = torch._C._dispatch_keys(x)
        requires_grad = x.requires_grad
    with torch._subclasses.FakeTensorMode(), torch.enable_grad():
        fake: Any = torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device=x.device)
        if requires_grad:  # it gets a history, since the graph could not write to a leaf
            fake.fill_(fake.new_empty((), requires_grad=True))
    fake.pytype = type(x)
    fake.dispatch_keys = dispatch_keys
    for name, value in vars(x).items():
        if name.startswith(("_dynamo_", "_has_dynamo_")):  # as from `mark_dynamic`
            setattr(fake, name, value)

    graph = builder.tx.output
    vars(graph).setdefault("stand_ins", []).append(fake)  # the guards refer to it weakly
    variable = builder.wrap_tensor(fake)
    _guard_strides(graph, builder.source)
    return variable


def _guard_strides(graph: Any, source: Any) -> None:
    """Guards the attribute `strides`, since the wrapper's own are not those of one process.

    The guards of symbolic strides call the method `stride`, and so are right as they are.
    """
    guarded = graph.input_source_to_sizes_strides[source]
    is_static = all(type(number) is int for number in (*guarded["size"], *guarded["stride"]))
    guarded["stride"] = [None] * len(guarded["stride"])
    builder = torch._dynamo.guards.GuardBuilder
    match = builder.CONSTANT_MATCH if is_static else builder.TYPE_MATCH
    graph.guards.add(torch._dynamo.source.AttrSource(source, "strides").make_guard(match))
