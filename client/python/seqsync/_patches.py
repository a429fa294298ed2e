"""Every change that seqsync makes to Python, PyTorch and other libraries.

Each function installs one patch, and says why no public interface would do. The replacements come
from the callers, so this module imports no library until it is patched. The exception is `patched`,
with which the whole package sets an attribute for a while.
docs/development/architecture.md lists how long each patch lasts.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib.util
import inspect
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import BuiltinMethodType, FrameType, FunctionType, MethodType, ModuleType, TracebackType
from typing import TYPE_CHECKING, Any

from seqsync.errors import UnsupportedError

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

    from torch.utils.hooks import RemovableHandle

Function = Callable[..., Any]
Patch = contextlib.AbstractContextManager[None]  # in force inside its `with` block

INPUT_HOOK = -1  # the keys of registered hooks count up from 0
_COLLECTIVES = tuple("allgather allreduce alltoall barrier broadcast gather reduce scatter".split())


@contextlib.contextmanager
def patched(target: object, name: str, value: object) -> Iterator[None]:
    """Sets an attribute of `target` itself for the duration of the block.

    It goes around `__setattr__`, with which a wrapper of a module would pass the value on.
    """
    is_own = name in vars(target)
    original = vars(target).get(name)
    _set_own(target, name, value)
    try:
        yield
    finally:
        if is_own:
            _set_own(target, name, original)
        elif isinstance(target, type):
            delattr(target, name)
        else:
            del vars(target)[name]


def _replaced(target: object, name: str, value: object) -> Patch:
    """Like `patched`, for a name of a framework. If that has gone, the patch would do nothing."""
    _check_exists(target, name)
    return patched(target, name, value)


def _check_exists(target: object, name: str) -> None:
    if not hasattr(target, name):
        kind = target if isinstance(target, type) else type(target)
        raise UnsupportedError(
            f"{kind.__module__}.{kind.__name__} has no {name}, which seqsync must replace; upgrade "
            "seqsync, or install an earlier version of that library"
        )


def _set_own(target: object, name: str, value: object) -> None:
    if isinstance(target, type):  # whose `vars` are read-only
        setattr(target, name, value)
    else:
        vars(target)[name] = value


def _around(original: Function, wrapper: Function) -> Function:
    """Returns a function that calls `wrapper` with `original` and the arguments."""

    @functools.wraps(original)
    def function(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    return function


def _after(notice: Callable[[], None], original: Function) -> Function:
    """Returns a function that calls `notice`, and then `original`."""

    @functools.wraps(original)
    def function(*args: Any, **kwargs: Any) -> Any:
        notice()
        return original(*args, **kwargs)

    return function


# Python


def excepthook(report: Callable[[BaseException], None]) -> None:
    """Passes an uncaught exception to `report`, so that the other ranks learn of its cause."""
    previous = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        try:
            previous(kind, error, trace)  # First, because launchers kill all ranks when one fails.
        finally:
            report(error)

    sys.excepthook = hook


@contextlib.contextmanager
def signal_handler(number: int, notice: Callable[[], None]) -> Iterator[None]:
    """Calls `notice` before the script's handler, which may hide the signal by exiting with 0."""
    original = signal.getsignal(number)
    if not callable(original) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def handler(number: int, frame: FrameType | None) -> None:
        notice()
        original(number, frame)

    is_finalizing = sys.is_finalizing  # A generator may outlive this module's globals.
    signal.signal(number, handler)
    try:
        yield
    finally:
        if not is_finalizing() and signal.getsignal(number) is handler:
            with contextlib.suppress(ValueError):  # another thread has collected a generator
                signal.signal(number, original)


def log_records(handle: Function) -> Patch:
    """Sends each record through `handle`, since a filter would serve only one logger."""
    import logging

    return patched(logging.Logger, "handle", _around(logging.Logger.handle, handle))


@contextlib.contextmanager
def file_writes(notice: Callable[[str], None]) -> Iterator[None]:
    """Calls `notice(mode)` before Python, `torch.save` or safetensors opens a file for writing.

    An audit hook could never be removed, and would slow down every `id()` of the process.
    """

    def open_file(original: Function, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if not isinstance(file, int) and file != os.devnull and set(mode) & set("wax+"):
            notice(mode)
        return original(file, mode, *args, **kwargs)

    writers = {"torch.serialization": "_open_zipfile_writer", "safetensors.torch": "serialize_file"}
    with contextlib.ExitStack() as stack:
        for module in sys.modules["builtins"], sys.modules["io"]:
            stack.enter_context(patched(module, "open", _around(module.open, open_file)))
        for home, name in writers.items():
            if write := getattr(sys.modules.get(home), name, None):
                noticed = _after(functools.partial(notice, "w"), write)
                stack.enter_context(patched(sys.modules[home], name, noticed))
        yield


def handed_work(adapt: Callable[[Function], Function]) -> None:
    """Has each new thread and each task of a thread pool run `adapt(function)`.

    Neither inherits any state from the thread that has started it.
    """
    from concurrent.futures import ThreadPoolExecutor

    def start(original: Function, thread: threading.Thread) -> None:
        run = thread.run
        if (adapted := adapt(run)) is not run:
            vars(thread)["run"] = adapted
        original(thread)

    def submit(
        original: Function, pool: object, task: Function, /, *args: Any, **kwargs: Any
    ) -> Any:
        return original(pool, adapt(task), *args, **kwargs)

    framework_methods(threading.Thread, {"start": start})
    framework_methods(ThreadPoolExecutor, {"submit": submit})


def module_functions(
    module: ModuleType, names: Iterable[str], look_up: Function, uncompiled: Function
) -> None:
    """Has `module.name` give `look_up(name, function)`, which may differ between threads.

    The functions themselves stay, since Dynamo and Numba know them by their identity.
    """

    def attribute(name: str) -> property:
        return property(
            uncompiled(lambda _: look_up(name, vars(module)[name])),
            lambda _, value: vars(module).update({name: value}),
            lambda _: vars(module).pop(name),
        )

    members: dict[str, Any] = {name: attribute(name) for name in names}
    # dill and cloudpickle know only the exact class of modules.
    members["__reduce__"] = lambda _: (importlib.import_module, (module.__name__,))
    module.__class__ = type("module", (type(module),), members)


def after_import(name: str, patch: Callable[[ModuleType], None]) -> None:
    """Calls `patch` once the module `name` is imported. Importing it now would take seconds."""
    if name in sys.modules:
        patch(sys.modules[name])
    else:
        sys.meta_path.insert(0, _PatchingFinder(name, patch))


class _PatchingFinder:
    """Stays installed, since a program may look a module up without importing it."""

    def __init__(self, name: str, patch: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._patch = patch
        self._is_searching = False  # Python holds its import lock during `find_spec`.

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        with patched(self, "_is_searching", True):
            spec = importlib.util.find_spec(name)
        if spec is None or spec.loader is None:
            return spec
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # a loader may serve many modules
                self._patch(module)

        loader.exec_module = execute_and_patch
        return spec


# PyTorch


def function_apply(apply: Function) -> None:
    """Replaces `Function.apply`, since custom autograd functions skip `__torch_function__`."""
    sys.modules["torch.autograd"].Function.apply = classmethod(apply)


def apply_aliases(has_rule: Callable[[Any], object]) -> None:
    """Renews globals such as `swiglu = SwiGLU.apply`, which go around `function_apply`."""
    for module in list(sys.modules.values()):
        if type(module) is not ModuleType:  # a lazy module would load itself
            continue
        for name, value in vars(module).copy().items():
            if _is_apply(value) and has_rule(value.__self__):
                setattr(module, name, value.__self__.apply)


def checkpoint_aliases(modules: Iterable[object]) -> None:
    """Renews such an alias where transformers and diffusers keep a module's checkpoint function.

    LLaMA-Factory keeps it in the closure of a wrapper.
    """
    name = "_gradient_checkpointing_func"
    for module in modules:
        function = vars(module).get(name)
        if function and _is_apply(function):
            setattr(module, name, function.__self__.apply)
        for cell in getattr(function, "__closure__", None) or ():
            with contextlib.suppress(ValueError):  # the cell is empty
                if _is_apply(cell.cell_contents):
                    cell.cell_contents = cell.cell_contents.__self__.apply


def _is_apply(value: Any) -> bool:
    """Whether `value` is the method `apply` of an autograd function."""
    if type(value) not in (MethodType, BuiltinMethodType):
        return False
    function_meta = type(sys.modules["torch.autograd"].Function)
    return issubclass(type(value.__self__), function_meta) and value.__name__ == "apply"


def checkpoint_frames(wrap: Function, raw_apply: Callable[[type], Function]) -> None:
    """Lets the recomputation of a non-reentrant checkpoint run as a part of its split call.

    `wrap` gets the function that is recomputed. The inputs that the checkpoint saves pass through
    the method `strip` of the result, and the first run is inside its context `first_run`.
    """
    checkpoint = sys.modules["torch.utils.checkpoint"]
    frame_class = checkpoint._CheckpointFrame
    initialize = frame_class.__init__
    hook_class = checkpoint._checkpoint_hook
    save_inputs = getattr(frame_class, "save_inputs", None)
    latest = threading.local()  # older versions save the inputs in a function that has no frame

    def initialize_frame(frame: object, recompute: Function, *args: Any, **kwargs: Any) -> None:
        wrapped = wrap(recompute)
        initialize(frame, wrapped, *args, **kwargs)
        if save_inputs is None:
            latest.wrapped = wrapped

    def save_in_function(dummy: object, *args: object) -> object:
        wrapped = vars(latest).pop("wrapped")
        return raw_apply(checkpoint._NoopSaveInputs)(dummy, *wrapped.strip(args))

    def save_in_frame(frame: Any, *args: object) -> object:
        assert save_inputs
        return save_inputs(frame, *frame.recompute_fn.strip(args))

    class FirstRun(hook_class):  # type: ignore[misc, valid-type]
        """It stays a class, from which other libraries may derive theirs."""

        def __init__(self, frame: Any) -> None:
            super().__init__(frame)
            self._first_run = frame.recompute_fn.first_run()

        def __enter__(self) -> None:
            super().__enter__()
            self._first_run.__enter__()

        def __exit__(self, *error: object) -> None:
            super().__exit__(*error)  # first, so that the kept results reach the outer hooks
            self._first_run.__exit__(*error)

    frame_class.__init__ = initialize_frame
    vars(checkpoint).update(_checkpoint_hook=FirstRun)
    if save_inputs:
        frame_class.save_inputs = save_in_frame
    else:
        checkpoint._NoopSaveInputs.apply = staticmethod(save_in_function)


@contextlib.contextmanager
def tensor_methods(
    data: property, register_hook: Function, retain_grad: Function
) -> Iterator[None]:
    """Replaces these attributes of `Tensor`, since plain tensors skip `__torch_function__`."""
    tensor_class = sys.modules["torch"].Tensor
    if vars(tensor_class).get("data") is data:  # an outer call has replaced them
        yield
        return
    with (
        patched(tensor_class, "data", data),
        patched(tensor_class, "register_hook", register_hook),
        patched(tensor_class, "retain_grad", retain_grad),
    ):
        yield


def data_assignment(adapt: Callable[[Any, Any], Any], uncompiled: Function) -> None:
    """Has `x.data = y` assign `adapt(x, y)`, since it skips `__torch_function__` of `y`."""
    tensor_class = sys.modules["torch"].Tensor
    original = tensor_class.data

    def data(x: object) -> object:
        return original.__get__(x)

    def assign(x: object, value: object) -> None:
        original.__set__(x, adapt(x, value))

    tensor_class.data = property(uncompiled(data), uncompiled(assign))


def weight_attribute(
    kind: type, name: str, notice: Callable[[Any, Any, bool], None], uncompiled: Function
) -> None:
    """Calls `notice(p, value, is_assigned)` at each use of a weight's `.data` or `.grad`.

    PyTorch counts no write through the former, and has no hook for either. `uncompiled` keeps
    Dynamo out, which would compile the getter into a use of the same attribute.
    """
    tensor_class = sys.modules["torch"].Tensor
    own = vars(kind).get(name)

    def original() -> Any:
        return own or getattr(tensor_class, name)  # other patches of `Tensor.data` come and go

    def get(p: object) -> object:
        value = original().__get__(p)
        notice(p, value, False)
        return value

    def assign(p: object, value: object) -> None:
        notice(p, value, True)
        original().__set__(p, value)

    setattr(
        kind,
        name,
        property(uncompiled(get), uncompiled(assign), lambda p: original().__delete__(p)),
    )


def weight_methods(
    names: Iterable[str], notice: Callable[[Any], None], uncompiled: Function
) -> None:
    """Calls `notice(p)` before these methods of `nn.Parameter`, since no hook precedes a write."""

    def write(original: Function, p: object, *args: Any, **kwargs: Any) -> Any:
        notice(p)
        return original(p, *args, **kwargs)

    kind = sys.modules["torch.nn"].Parameter
    for name in names:
        setattr(kind, name, uncompiled(_around(getattr(kind, name), write)))


def autograd_backward(backward: Function) -> Patch:
    """Replaces `torch.autograd.backward`, since no hook announces a reentrant checkpoint's pass."""
    return patched(sys.modules["torch.autograd"], "backward", backward)


def graph_capture(methods: Iterable[tuple[object, str, Function]]) -> None:
    """Replaces methods of torch.compile, which cannot trace a sharded tensor."""
    for owner, name, method in methods:
        setattr(owner, name, method)


def original_function(namespace: object, name: str, original: Function) -> Patch:
    """Undoes a script's patch while its operator runs, since a rule may call it by its name."""
    return patched(namespace, name, original)


def global_module_hook(kind: str, hook: Function) -> RemovableHandle:
    """Adds a hook to every module, since a model may call modules that it does not contain.

    `kind` is "forward_pre", "forward" or "full_backward_pre".
    """
    register = getattr(sys.modules["torch.nn.modules.module"], f"register_module_{kind}_hook")
    handle: RemovableHandle = register(hook)
    return handle


def new_modules(notice: Callable[[Any], None]) -> None:
    """Calls `notice` with each module that gets a submodule, or that is copied or unpickled.

    PyTorch has a hook only for the first of these.
    """
    torch = sys.modules["torch"]

    def on_submodule(module: object, *_: object) -> None:
        if not torch.compiler.is_dynamo_compiling():  # a slice of a `ModuleList` is a new module
            notice(module)

    def set_state(original: Function, module: object, state: object) -> None:
        original(module, state)
        on_submodule(module)

    torch.nn.modules.module.register_module_module_registration_hook(on_submodule)
    framework_methods(torch.nn.Module, {"__setstate__": set_state})


def module_calls(kind: type, call: Function) -> None:
    """Has the modules of one class run `call` at each call, unless the class has its own method.

    A hook could not take the call over, and would be copied and pickled with its module.
    """
    name = "_call_impl"
    if getattr(kind, name) is getattr(sys.modules["torch.nn"].Module, name):
        setattr(kind, name, call)


def module_pickling(reduce_module: Function, reduce_weight: Function) -> None:
    """Wraps `__reduce_ex__` of modules and weights. Many classes have their own `__getstate__`."""
    nn = sys.modules["torch.nn"]
    framework_methods(nn.Module, {"__reduce_ex__": reduce_module})
    framework_methods(nn.Parameter, {"__reduce_ex__": reduce_weight})


def memory_release(collect: Callable[[], None]) -> None:
    """Calls `collect` before `empty_cache`, and after accelerate has let go of its models."""

    def free_memory(original: Function, *args: Any) -> Any:
        result = original(*args)
        collect()
        return result

    cuda = sys.modules["torch.cuda"]
    vars(cuda)["empty_cache"] = _after(collect, cuda.empty_cache)
    after_import(
        "accelerate.accelerator",
        lambda module: framework_methods(module.Accelerator, {"free_memory": free_memory}),
    )


def module_tracker(before: Function, after: Function) -> None:
    """Wraps the hooks that `FlopCounterMode` puts on all modules, which know no sharded tensor."""
    tracker = importlib.import_module("torch.utils.module_tracker").ModuleTracker
    framework_methods(tracker, {"_fw_pre_hook": before, "_fw_post_hook": after})


def cuda_graphs(are_allowed: Callable[[], bool]) -> None:
    """Asks before Inductor compiles with CUDA graphs. A `mode` would override its global option."""
    option = "triton.cudagraphs"

    def compile_graph(original: Function, backend: Any, *args: Any, **kwargs: Any) -> Any:
        by_default = importlib.import_module("torch._inductor.config").triton.cudagraphs
        if backend.config.get(option, by_default) and not are_allowed():
            backend = copy.copy(backend)
            backend.config = backend.config | {option: False}
        return original(backend, *args, **kwargs)

    framework_methods(
        sys.modules["torch"]._TorchCompileInductorWrapper, {"__call__": compile_graph}
    )


def input_hook(hook: Function | None) -> None:
    """Sets or removes a forward pre-hook of every module, always under the same key.

    torch.compile guards the key, and a registration would give it a new one in each call.
    """
    hooks = sys.modules["torch.nn.modules.module"]._global_forward_pre_hooks
    if hook is None:
        hooks.pop(INPUT_HOOK, None)
    else:
        hooks[INPUT_HOOK] = hook


def global_hook_warning(has_other_hooks: Callable[[], bool]) -> None:
    """Keeps a compiled module from warning of `input_hook`, which the script cannot remove."""
    names = vars(sys.modules["torch.nn.modules.module"])
    has_any = names.get("_has_any_global_hook")
    if has_any is None:
        return

    def has_hooks_of_script() -> object:
        return has_other_hooks() if INPUT_HOOK in names["_global_forward_pre_hooks"] else has_any()

    names["_has_any_global_hook"] = has_hooks_of_script


_random_wrappers: dict[str, list[Function]] = {}  # by the name of an operator


def generator_functions(wrappers: Mapping[str, Function]) -> None:
    """Wraps functions of `torch.random` under both their names, which pickle needs to agree."""
    torch = sys.modules["torch"]
    for name, wrapper in wrappers.items():
        wrapped = _around(getattr(torch, name), wrapper)
        setattr(torch, name, wrapped)
        setattr(torch.random, name, wrapped)


def random_operators(names: Iterable[str], wrapper: Function) -> None:
    """Calls `wrapper(name, run, *args, **kwargs)` in place of the kernels of these ATen operators.

    A dispatch mode would slow down all operators, turn off `torch.compile`, and cover one thread.
    """
    import torch

    key = torch.DispatchKey.BackendSelect
    devices = torch.DispatchKey.CPU, torch.DispatchKey.CUDA

    def kernel(name: str, overload: Any, keys: Any, *args: Any, **kwargs: Any) -> Any:
        run = functools.partial(overload.redispatch, keys.remove(key))
        for each in _random_wrappers[name]:
            run = functools.partial(each, name, run)
        return run(*args, **kwargs)

    for name in names:
        operator = getattr(torch.ops.aten, name)
        new_overloads = [] if name in _random_wrappers else operator.overloads()
        _random_wrappers.setdefault(name, []).append(wrapper)
        for overload in (getattr(operator, each) for each in new_overloads):
            if any(map(overload.has_kernel_for_dispatch_key, devices)):
                wrapped = functools.partial(torch.compiler.disable(kernel), name, overload)
                _aten_library().impl(overload, wrapped, key.name, with_keyset=True)


@functools.cache  # Its kernels last as long as it does.
def _aten_library() -> Any:
    return sys.modules["torch"].library.Library("aten", "IMPL")


def global_optimizer_hook(hook: Function) -> None:
    """Calls `hook` after each step of any optimizer, since the script passes none to seqsync."""
    sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(hook)


@contextlib.contextmanager
def collective_methods(notice: Callable[[], None]) -> Iterator[None]:
    """Calls `notice` before each collective of a process group, since these have no hooks."""

    def wrap(method: Function) -> Function:
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            notice()
            return method(*args, **kwargs)

        return wrapper

    group_class = getattr(sys.modules["torch.distributed"], "ProcessGroup", object)
    with contextlib.ExitStack() as stack:
        for name in list(vars(group_class)):
            if name.replace("_", "").startswith(_COLLECTIVES) and not name.startswith("__"):
                stack.enter_context(patched(group_class, name, wrap(getattr(group_class, name))))
        yield


@contextlib.contextmanager
def before_steps(check: Callable[[object], None]) -> Iterator[None]:
    """Calls `check` with each optimizer or scheduler that steps. Schedulers have no hooks."""

    def check_and_step(step: Function, scheduler: object, *args: Any, **kwargs: Any) -> Any:
        check(scheduler)
        return step(scheduler, *args, **kwargs)

    register = sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook
    pending = [sys.modules["torch.optim.lr_scheduler"].LRScheduler]
    with contextlib.ExitStack() as stack:
        stack.enter_context(register(lambda optimizer, *_: check(optimizer)))
        while pending:
            cls = pending.pop()
            pending += cls.__subclasses__()
            if step := vars(cls).get("step"):
                stack.enter_context(patched(cls, "step", _around(step, check_and_step)))
        yield


def autograd_engine(run: Function) -> Patch:
    """Sends each backward pass through `run`, since an optimizer's wrapper may be the caller.

    `run` gets the original function and its arguments.
    """
    autograd = sys.modules["torch.autograd"]
    return patched(autograd, "_engine_run_backward", _around(autograd._engine_run_backward, run))


def script_backward(run: Function) -> None:
    """Like `autograd_engine`, for the rest of the process."""
    autograd = sys.modules["torch.autograd"]
    vars(autograd)["_engine_run_backward"] = _around(autograd._engine_run_backward, run)


def before_optimizer_step(notice: Callable[[object], None], after_closure: bool = False) -> None:
    """Calls `notice` with each optimizer that steps, since the script passes none to seqsync.

    With `after_closure`, it follows a step's closure, in which Lightning runs its last batch.
    """

    def hook(optimizer: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
        closure = kwargs.get("closure")
        if not (after_closure and closure):
            notice(optimizer)
            return None

        def closure_and_notice(*closure_args: object, **closure_kwargs: object) -> object:
            loss = closure(*closure_args, **closure_kwargs)
            notice(optimizer)
            return loss

        return args, kwargs | {"closure": closure_and_notice}

    sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(hook)


def after_optimizer_step(notice: Callable[[Any], None]) -> None:
    """Likewise afterwards. Lightning's training step runs inside that of its optimizer."""
    register = sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook
    register(lambda optimizer, *_: notice(optimizer))


def training_events(
    backward: Function,
    next_batch: Function,
    enter_autocast: Function,
    clip: Function,
    before_update: Function,
    after_update: Function,
) -> None:
    """Lets `seqsync-compare` follow any script. PyTorch has hooks only for optimizers.

    The first four get the original function and its arguments.
    """
    torch = sys.modules["torch"]
    torch.autograd.backward = _around(torch.autograd.backward, backward)
    # Without this class, no samples are seen, as for a script that has no DataLoader.
    if iterator := getattr(torch.utils.data.dataloader, "_BaseDataLoaderIter", None):
        framework_methods(iterator, {"__next__": next_batch})
    framework_methods(torch.autocast, {"__enter__": enter_autocast})
    for name in "clip_grad_norm_", "get_total_norm":  # the second since PyTorch 2.6
        if original := getattr(torch.nn.utils, name, None):
            wrapped = _around(original, clip)
            setattr(torch.nn.utils, name, wrapped)
            if name in vars(torch.nn.utils.clip_grad):
                setattr(torch.nn.utils.clip_grad, name, wrapped)
    optimizers = sys.modules["torch.optim.optimizer"]
    optimizers.register_optimizer_step_pre_hook(before_update)
    optimizers.register_optimizer_step_post_hook(after_update)


def optimizer_step(optimizer: Any, step: Function) -> None:
    """Wraps a `step` of the script's own, which may never call PyTorch's hooks for optimizers.

    `step` gets the original method, the optimizer and the arguments. Schedulers need a method.
    """
    if not getattr(optimizer.step, "hooked", False):
        wrapped: Any = _around(optimizer.step, step)
        wrapped.hooked = True
        optimizer.step = MethodType(wrapped, optimizer)


def reductions(reduce: Function) -> None:
    """Wraps the methods with which a process group sums tensors. Their names vary by version."""
    group_class = getattr(sys.modules["torch.distributed"], "ProcessGroup", object)
    names = [name for name in vars(group_class) if "reduce" in name and not name.startswith("__")]
    framework_methods(group_class, dict.fromkeys(names, reduce))


def collective_operators(operators: Iterable[Any], notice: Callable[[Any], None]) -> object:
    """Calls `notice(args)` before each of these c10d operators, while the returned library lives.

    DDP calls them from C++. A dispatch mode would be on a stack that the script may pop.
    """
    import torch

    library = torch.library.Library("c10d", "IMPL")
    key = torch.DispatchKey.BackendSelect

    def kernel(operator: Any, keys: Any, *args: Any, **kwargs: Any) -> Any:
        notice(args)
        return operator.redispatch(keys.remove(key), *args, **kwargs)

    for operator in operators:
        watching = functools.partial(torch.compiler.disable(kernel), operator)
        library.impl(operator, watching, key.name, with_keyset=True)
    return library


def group_functions(notice: Callable[[object], None]) -> None:
    """Calls `notice` before a process group is made or ended, which waits without an operator.

    It gets the group that ends, or something else for a new one.
    """

    def call(original: Function, first: object, *args: object, **kwargs: object) -> object:
        notice(first)
        return original(first, *args, **kwargs)

    c10d = sys.modules["torch.distributed.distributed_c10d"]
    for owner, name in (c10d, "_new_process_group_helper"), (c10d.ProcessGroup, "shutdown"):
        if hasattr(owner, name):
            setattr(owner, name, _around(getattr(owner, name), call))


@contextlib.contextmanager
def ddp_forward(ddp: Any, join: Any, end_forward: Function, notify: Function) -> Iterator[None]:
    """Wraps the method that arms DDP's reducer, and that by which `Join` counts the ranks."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(patched(ddp, "_post_forward", _around(ddp._post_forward, end_forward)))
        if ddp._join_config.enable:
            counting = staticmethod(_around(join.notify_join_context, notify))
            stack.enter_context(patched(join, "notify_join_context", counting))
        yield


def ddp_arming(reducer_class: type, is_taken_over: Callable[[object], bool]) -> None:
    """Skips a script's own arming of DDP's reducer, as in Lightning's manual optimization."""
    original = reducer_class.prepare_for_backward  # type: ignore[attr-defined]

    def prepare_for_backward(reducer: object, outputs: object) -> None:
        if not is_taken_over(reducer):
            original(reducer, outputs)

    reducer_class.prepare_for_backward = prepare_for_backward  # type: ignore[attr-defined]


def ddp_builtin_hooks(notice: Callable[[object], None]) -> None:
    """Calls `notice(reducer)` before it gets a hook in C++, which keeps the reducer's group."""

    def register(original: Function, reducer: object, *args: Any, **kwargs: Any) -> None:
        notice(reducer)
        original(reducer, *args, **kwargs)

    framework_methods(sys.modules["torch.distributed"], {"_register_builtin_comm_hook": register})


def framework_methods(cls: type | ModuleType, wrappers: Mapping[str, Function]) -> None:
    """Wraps methods of DDP, FSDP2, accelerate and the like, since the script has no line for that.

    Each wrapper gets the original method and its arguments.
    """
    for name, wrapper in wrappers.items():
        _check_exists(cls, name)
        setattr(cls, name, _around(getattr(cls, name), wrapper))


def fsdp1_gathers(
    before_forward: Callable[[], None], summon: Function, uncompiled: Function
) -> None:
    """Gives notice before FSDP1 gathers weights. No hook sees `forward` or `summon_full_params`."""
    package = "torch.distributed.fsdp"
    wrapper: Any = sys.modules[f"{package}.fully_sharded_data_parallel"]
    wrapper._root_pre_forward = uncompiled(_after(before_forward, wrapper._root_pre_forward))
    for name in "_state_dict_utils", "_unshard_param_utils":
        framework_methods(sys.modules[f"{package}.{name}"], {"_unshard_fsdp_state_params": summon})


def collectives_and_save(modules: Iterable[ModuleType], wrappers: Mapping[int, Function]) -> None:
    """Replaces functions, given by their `id`, wherever `modules` have imported them.

    They would take the numbers of groups that an accelerator returns for those of ranks.
    """
    for module in modules:
        if type(module) is not ModuleType:  # a lazy module would load itself
            continue
        for name, value in vars(module).copy().items():
            if id(value) in wrappers:
                setattr(module, name, wrappers[id(value)])


# transformers


def registry_entry(registry: Any, name: str, function: Function) -> Patch:
    """Replaces an attention or a mask function. Models branch on its name, so that must stay."""
    return patched(registry, "_local_mapping", {**registry._local_mapping, name: function})


def eager_attention(modeling: ModuleType, function: Function) -> Patch:
    """Replaces eager attention, which is in no registry but in the file of each model."""
    return patched(modeling, "eager_attention_forward", function)


def skip_first_batches(function: Function) -> None:
    """Replaces the function with which Trainer resumes, since it builds a loader for processes."""
    _check_exists(sys.modules["transformers.trainer"], "skip_first_batches")
    vars(sys.modules["transformers.trainer"])["skip_first_batches"] = function


def trainer_methods(module: ModuleType, before_use: Callable[[Any], Any]) -> None:
    """Calls `before_use` whenever a Trainer is about to run or to build a data loader.

    Callbacks run only after the loaders are built. The methods of subclasses and their mixins are
    wrapped too, since they may call those of Trainer late or never.

    `before_use` may return a function for the block around a step. TRL's trainers score pairs with
    their reference model before they train, and each such batch counts as a step.
    """
    trainer_class = module.Trainer
    loaders = "get_train_dataloader", "get_eval_dataloader", "get_test_dataloader"
    steps = "compute_ref_log_probs", "compute_reference_log_probs"
    wrappers: weakref.WeakSet[Function] = weakref.WeakSet()

    def wrap(method: Function, is_step: bool) -> Function:
        @functools.wraps(method)
        def wrapper(self: object, *args: Any, **kwargs: Any) -> Any:
            # A mixin may serve other classes, and a subclass may not be initialized yet.
            is_ready = isinstance(self, trainer_class) and hasattr(self, "accelerator")
            block = before_use(self) if is_ready else None
            with block() if block and is_step else contextlib.nullcontext():
                return method(self, *args, **kwargs)

        wrappers.add(wrapper)
        return wrapper

    def wrap_methods(cls: type) -> None:
        for base in cls.__mro__:
            for name in ("train", "evaluate", "predict", *loaders, *steps):
                method = vars(base).get(name)
                if inspect.isfunction(method) and method not in wrappers:
                    setattr(base, name, wrap(method, name in steps))

    def initialize_subclass(cls: Any, /, **kwargs: Any) -> None:
        super(trainer_class, cls).__init_subclass__(**kwargs)
        wrap_methods(cls)

    pending = [trainer_class]
    while pending:  # a subclass may have been imported before seqsync
        wrap_methods(cls := pending.pop())
        pending += cls.__subclasses__()
    trainer_class.__init_subclass__ = classmethod(initialize_subclass)


def trainer_attribute(trainer: object, name: str, value: object) -> Patch:
    """Replaces `compute_loss` or an option of one trainer, whose metrics must wait for backward."""
    return _replaced(trainer, name, value)


def accelerator_padding(accelerator: object, pad: Function) -> Patch:
    """Replaces the method with which Trainer would copy all logits into a longer tensor."""
    return _replaced(accelerator, "pad_across_processes", pad)


# DeepSpeed


@contextlib.contextmanager
def deepspeed_boundary(engine: object) -> Iterator[None]:
    """Has an engine accumulate, and not count that. It has no `no_sync` for ZeRO-2 and ZeRO-3."""
    with (
        _replaced(engine, "is_gradient_accumulation_boundary", lambda: False),
        _replaced(engine, "step", lambda *_, **__: None),
    ):
        yield


def deepspeed_reduction(engine: object, reduces: bool) -> Patch:
    """Leaves the reduction after the last turn to the script's own `engine.backward`."""
    return _replaced(engine, "enable_backward_allreduce", reduces)


def deepspeed_accumulation(optimizer: Any) -> Patch:
    """Tells a ZeRO optimizer that a step has several backward passes.

    With offloading, DeepSpeed 0.16 would otherwise keep only the gradients of the last one.
    """
    steps = max(optimizer.gradient_accumulation_steps, 2)
    return _replaced(optimizer, "gradient_accumulation_steps", steps)


def deepspeed_partition(optimizer: Any, keep: Function) -> None:
    """Sends each reduced gradient that a rank of ZeRO-2 keeps through `keep`; it has no hook."""
    vars(optimizer)["copy_grads_in_partition"] = _around(optimizer.copy_grads_in_partition, keep)


def zero_grad(optimizer: Any, notice: Callable[[], None]) -> None:
    """Calls `notice` before a ZeRO optimizer clears the gradients, for which it has no hook."""
    vars(optimizer)["zero_grad"] = _after(notice, optimizer.zero_grad)


def deepspeed_timers(engine: Any) -> None:
    """Turns off an engine's timers of the backward pass, which cannot be nested."""
    for name in ("backward_timers", "backward_inner_timers", "backward_reduce_timers"):
        _check_exists(engine.engine_timers, name)
        setattr(engine.engine_timers, name, [])


def deepspeed_runners(module: ModuleType, export: Callable[[Any], None]) -> None:
    """Calls `export` with each multi-node runner, which passes on only the variables it knows."""
    initialize = module.MultiNodeRunner.__init__

    @functools.wraps(initialize)
    def initialize_runner(runner: object, *args: Any, **kwargs: Any) -> None:
        initialize(runner, *args, **kwargs)
        export(runner)

    module.MultiNodeRunner.__init__ = initialize_runner


# xformers


def xformers_attention(fmha: ModuleType, wrap: Callable[[Function], Function]) -> None:
    """Wraps xformers' attention, which uses no autograd function unless it needs gradients.

    Scripts import the public functions by name, so the private ones behind them are replaced.
    """
    for name in ("_memory_efficient_attention", "_memory_efficient_attention_forward"):
        if name in vars(fmha):
            setattr(fmha, name, wrap(getattr(fmha, name)))


def kernel_function(function: FunctionType, wrap: Callable[[Function], Function]) -> None:
    """Has a kernel that is a Python function call `wrap(original)`, as nothing dispatches it.

    Scripts import such a function by name, and keep it in attributes, partials and registries.
    Replacing its code reaches all of these. It must have no closure.
    """
    code = function.__code__
    original = FunctionType(code, function.__globals__, function.__name__, function.__defaults__)
    original.__kwdefaults__ = function.__kwdefaults__
    original.__annotations__ = function.__annotations__

    # This code will see the library's globals, so it gets the wrapper as a default. It is one line,
    # which tracebacks and warnings show as the first line of the function.
    forward = (lambda *args, seqsync_wrapper, **kwargs: seqsync_wrapper(*args, **kwargs)).__code__
    function.__kwdefaults__ = {**(original.__kwdefaults__ or {}), "seqsync_wrapper": wrap(original)}
    function.__code__ = forward.replace(
        co_name=code.co_name, co_filename=code.co_filename, co_firstlineno=code.co_firstlineno
    )
    vars(function).update(__wrapped__=original, __signature__=inspect.signature(original))


# accelerate and TRL


def accelerator_class(accelerator: object, mixin: type) -> None:
    """Puts `mixin` among the bases of one accelerator, whose properties must count groups."""
    base = type(accelerator)
    accelerator.__class__ = type(base.__name__, (mixin, base), {})


@contextlib.contextmanager
def trl_gathers(module_names: Iterable[str], accelerator: object) -> Iterator[None]:
    """Has TRL gather through `accelerator`, in place of functions that count processes."""
    utils = sys.modules["accelerate.utils"]
    with contextlib.ExitStack() as stack:
        for module in map(sys.modules.get, module_names):
            for name in ("gather", "gather_object"):
                function = getattr(module, name, None)
                if function and inspect.unwrap(function) is inspect.unwrap(getattr(utils, name)):
                    stack.enter_context(patched(module, name, getattr(accelerator, name)))
        yield
