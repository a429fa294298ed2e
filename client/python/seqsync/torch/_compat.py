"""Every use of a private name of PyTorch, and the checks of library versions."""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar, cast

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError

F = TypeVar("F", bound=Callable[..., Any])

OLDEST = {"torch": "2.4", "transformers": "4.57", "diffusers": "0.35"}


def has_version(library: str, version: str) -> bool:
    """Whether the imported `library` has the major and minor `version`, or a later one."""
    have, need = (
        [int(number) for number in re.findall(r"\d+", text)[:2]]
        for text in (sys.modules[library].__version__, version)
    )
    return have >= need


def require(library: str, version: str | None = None, feature: str = "seqsync") -> None:
    version = version or OLDEST[library]
    if not has_version(library, version):
        raise UnsupportedError(
            f"{feature} needs {library} {version} or later, but {sys.modules[library].__version__} "
            f"is installed; run pip install '{library}>={version}'"
        )


require("torch")  # before the names below, which older versions lack

from torch.nn.modules.batchnorm import _BatchNorm  # noqa: E402
from torch.utils import _pytree  # noqa: E402
from torch.utils._python_dispatch import _disable_current_modes  # noqa: E402

BatchNorm = _BatchNorm
tree_flatten, tree_unflatten = _pytree.tree_flatten, _pytree.tree_unflatten
tree_leaves, tree_map_only = _pytree.tree_leaves, _pytree.tree_map_only

# Autograd


def backward_task() -> int:
    """The number of the backward pass that runs on this thread, or -1."""
    return torch._C._current_graph_task_id()


def in_backward() -> bool:
    return backward_task() >= 0


def after_backward(callback: Callable[[], object]) -> None:
    """Runs `callback` at the end of the backward pass that is under way."""
    engine: Any = torch.autograd.Variable._execution_engine
    engine.queue_callback(callback)


def next_node() -> int:
    """The sequence number that this thread's next autograd node will get."""
    return torch._C._autograd._get_sequence_nr()


def running_node() -> int | None:
    """The sequence number of the autograd node that is running, if any."""
    node = torch._C._current_autograd_node()
    return None if node is None else node._sequence_nr()


def in_non_reentrant_recomputation() -> bool:
    frames = traceback.walk_stack(None) if in_backward() else ()
    return any(frame.f_code.co_name == "recompute_fn" for frame, _ in frames)


def is_returned_by_grad(leaf: Tensor) -> bool:
    """In a hook of `leaf`: whether `torch.autograd.grad` returns its gradient."""
    try:
        with torch.enable_grad():  # without which PyTorch 2.4 finds no node
            torch._C._will_engine_execute_node(torch.autograd.graph.get_gradient_edge(leaf).node)
    except RuntimeError:  # which it raises in that case alone
        return True
    return False


# torch.compile and dispatch


def uncompiled(function: F, recursive: bool = True) -> F:
    """Keeps torch.compile out of `function`, and with `recursive` out of what it calls."""
    return cast(F, torch.compiler.disable(function, recursive=recursive))


def unrecorded(function: F) -> F:
    """Hides the operations of `function` from dispatch modes.

    Selective checkpointing expects a recomputation to repeat the operations of the forward pass.
    Planning does not: it runs wherever a plan is needed.
    """
    return uncompiled(_disable_current_modes()(function))


make_wrapper_subclass = Tensor._make_wrapper_subclass
without_subclasses = torch._C.DisableTorchFunctionSubclass
METADATA_PROPERTIES = "_version", "_base", "_backward_hooks"

# The fused attention kernels. Only these operators return the log-sum-exp.

_aten = torch.ops.aten
cpu_attention = _aten._scaled_dot_product_flash_attention_for_cpu
cpu_attention_backward = _aten._scaled_dot_product_flash_attention_for_cpu_backward
flash_attention = _aten._scaled_dot_product_flash_attention
flash_attention_backward = _aten._scaled_dot_product_flash_attention_backward
efficient_attention = _aten._scaled_dot_product_efficient_attention
efficient_attention_backward = _aten._scaled_dot_product_efficient_attention_backward

# Modules


def buffers_of(module: nn.Module) -> dict[str, Tensor | None]:
    """The module's own table of buffers, with those that are None."""
    return module._buffers


def fsdp_parameters(root: nn.Module) -> Iterator[tuple[nn.Module, int, set[int]]]:
    """For each parameter of FSDP2: its FSDP module, the size of its mesh and its tensors' ids."""
    sources = "torch.distributed.fsdp", "torch.distributed._composable.fsdp"  # before PyTorch 2.6
    fsdp = tuple(filter(None, (getattr(sys.modules.get(x), "FSDPModule", None) for x in sources)))
    for module in root.modules() if fsdp else ():
        if isinstance(module, fsdp):
            state = module._get_fsdp_state()
            groups = getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
            for entry in (entry for group in groups if group for entry in group.fsdp_params):
                tensors = entry.sharded_param, getattr(entry, "_unsharded_param", None)
                yield module, entry.mesh_info.mesh.size(), set(map(id, tensors))


def is_marked_by_fsdp(modules: Iterable[nn.Module]) -> bool:
    """Whether FSDP1 or FSDP2 shards any of `modules`."""
    return any("_is_fsdp_managed_module" in vars(module) for module in modules)


# torch.distributed


def running_ddp() -> Any:
    """The DistributedDataParallel module whose forward pass is running, or None."""
    return nn.parallel.DistributedDataParallel._get_active_ddp_module()


def reduced_parameters(ddp: Any) -> list[Tensor]:
    """Those that were trainable when `ddp` was built. It briefly allocates their size."""
    return [p for x in ddp.reducer._get_zeros_like_grad_buckets() for p in x.parameters()]


def default_store() -> Any:
    return torch.distributed.distributed_c10d._get_default_store()


def awaited(tensor: Tensor) -> Tensor:
    """`tensor`, or its value if it is the pending result of a functional collective."""
    return cast(Tensor, tensor.trigger_wait()) if hasattr(tensor, "trigger_wait") else tensor


def add_private_methods(group: Any) -> None:
    """Gives the process group class `group` the private methods that PyTorch calls."""
    group._allgather_base = group.all_gather_single
    group._reduce_scatter_base = group.reduce_scatter_single
    group._get_backend = lambda self, device: self
