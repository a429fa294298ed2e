"""The package's source files, and the names that each defines."""

import ast
import re
from pathlib import Path

import seqsync

ROOT = Path(seqsync.__file__).parent
SOURCES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts): path.read_text()
    for path in ROOT.rglob("*.py")
}
USE_PRIVATE_TORCH = [
    f"torch._internals.{name}"
    for name in "compat dynamo dynamo_loops dynamo_nodes fsdp1 fsdp1_state symbolic tree".split()
]
# Private names of other libraries than PyTorch, and of the standard library.
FOREIGN = {
    "_packages": "_current_frames _getframe",
    "errors": "_getframe _showwarnmsg_impl",
    "torch._split.prediction.limits": "_attn_implementation",
    "_patches": "_local_mapping _CheckpointFrame _NoopSaveInputs _checkpoint_hook "
    "_global_forward_pre_hooks _root_pre_forward _C _dynamo _set_lru_cache "
    "_impls _has_any_global_hook _gradient_checkpointing_func",
    "torch._models.adapter": "_cp_plan",
    "torch._models.layers.compiled_layers": "_z3_leaf",
    "torch._models.wrap": "_gradient_checkpointing_func",
    "torch._split.state.script_code": "_foreach_zero_",
    "torch._split.state.weight_access": "_apply",
    "torch._split": "_clean_inflight_param_registry _current_frames _fields _getframe _make "
    "_replace _running_engine_backward",
    "torch._models.call.collectives": "_getframe",
    "torch._models.call.frameworks": "_is_accelerate_prepared",
    "integrations.collectives": "_getframe",
    "integrations.split": "_metrics",
    "integrations.lightning": "_accelerator_connector",
    "integrations.accelerate": "_is_accelerate_prepared",
    "torch._core.attention": "_replace",
    "torch._core.averaging.experts": "_is_expert_parallel _mesh_manager",
    "torch._core.containers": "_fields",
    "torch._sharded": "_fields _replace _getframe",
    "torch._sharded.offloading.marks": "_consume_mark _current_manager",
    "torch._sharded.interop.xformers": "_bias _subtensor",
    "torch._models.transformers.own_function": "_attn_implementation",
    "torch._models.transformers.ordered_experts": "_experts_implementation",
    "torch._models.transformers.windows": "_attn_implementation",
    "torch._models.transformers.generation": "_is_stateful _get_stopping_criteria",
    "torch._samples.attention_kernels": "_diffusers_flash_attn_3 _flash_attn_forward",
    "torch._transport.job": "_fields",
    "torch._transport.watch": "_exit",
    "_launching.supervisor": "_exit",
    "run": "_exit",
    "compare": "_asdict _replace",
    "compare._guard.limits": "_exit",
    "compare.probe._buffers": "_non_persistent_buffers_set",
    "compare.probe._graphs": "_input_metadata _raw_saved_tensors",  # it cannot import `compat`
    "compare.probe._names": "_hp_mapping",
    "compare.probe.recorder": "_exit",
    "_waits": "_replace",
    "_launching.keeper": "_exit",
    "torch._single": "_current_frames _replace",
    "compare.probe.__init__": "_exit",
    "integrations.split.single": "_exit",
}
PRIVATE = re.compile(r"_[A-Za-z]\w*")


def defined(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            if getattr(node.value, "id", None) == "self":
                yield node.attr
