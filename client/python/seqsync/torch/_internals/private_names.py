"""The table of PyTorch's private names that seqsync uses, by the feature that needs them.

Any release of PyTorch may drop such a name. If it lacks one of

- `ESSENTIAL`, the import of `seqsync.torch` raises `UnsupportedError`;
- a feature with a `fallback`, the first use of the feature warns;
- another feature, each use of the feature raises `UnsupportedError`.

Only the files of this folder and `_patches.py` use the names.
tests/python/package/test_private_names.py compares this table with their source and with PyTorch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

import torch

from seqsync.errors import UnsupportedError, warn
from seqsync.torch._internals.versions import NEWEST_TESTED, OLDEST

Names = Mapping[str, str]  # for a module or a class, names in it that are separated by spaces


def find(path: str) -> Any:
    """Returns the object at a dotted path, in which "Class()" stands for an instance."""
    value: Any = torch
    for part in path.split(".")[1:]:
        name = part.removesuffix("()")
        is_package = isinstance(value, ModuleType) and "__path__" in vars(value)
        if is_package and not hasattr(value, name):
            importlib.import_module(f"{value.__name__}.{name}")
        value = getattr(value, name)
        if part != name:
            value = value()
    return value


def exists(path: str) -> bool:
    try:
        find(path)
    except (ImportError, AttributeError):
        return False
    return True


def paths_of(names: Names) -> Iterator[list[str]]:
    """Yields the dotted paths of each entry. The entry "a|b" has two, and needs one of them."""
    for owner, entries in names.items():
        for entry in entries.split():
            yield [f"{owner}.{name}" for name in entry.split("|")]


@dataclasses.dataclass(eq=False)
class Feature:
    """Something that seqsync does with private names.

    Args:
        subject: What needs the names, in the user's terms.
        names: Those that can be looked up in advance.
        attributes: Those of objects that exist only while PyTorch runs, by the module or class
            that defines them. See `reading`.
        fallback: What happens without the names. None makes them required.
    """

    subject: str
    names: Names = dataclasses.field(default_factory=dict)
    attributes: Names = dataclasses.field(default_factory=dict)
    fallback: str | None = None

    @functools.cached_property
    def missing(self) -> str | None:
        """The first name that PyTorch lacks."""
        for paths in paths_of(self.names):
            if not any(map(exists, paths)):
                return paths[0].replace("()", "")
        return None

    def check(self) -> bool:
        """Call this where the feature is needed. Returns False if the caller must fall back."""
        if self.missing is None:
            return True
        if self.fallback is None:
            raise UnsupportedError(self._message(self.missing))
        warn(self._message(self.missing, self.fallback), key="fallback", scope=self)
        return False

    def required_function(self, path: str) -> Any:
        """Returns the function at `path`. If it is missing, a call of the result raises."""

        def refuse(*args: object, **kwargs: object) -> None:
            raise UnsupportedError(self._message(path))

        return find(path) if exists(path) else refuse

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Code that reads `attributes` runs in this. By then, it is too late for a fallback."""
        try:
            yield
        except AttributeError as error:
            listed = (path for paths in paths_of(self.attributes) for path in paths)
            if not any(path.endswith(f".{error.name}") for path in listed):
                raise
            name = f"{type(error.obj).__name__}.{error.name}"
            raise UnsupportedError(self._message(name)) from error

    def _message(self, name: str, fallback: str | None = None) -> str:
        consequence = f", so {fallback}" if fallback else ""
        newest = NEWEST_TESTED["torch"]
        return (
            f"PyTorch {torch.__version__} lacks a name that {self.subject} needs ({name})"
            f"{consequence}; seqsync was tested with PyTorch {OLDEST['torch']} to {newest}, "
            f"and {newest} has the name"
        )


ESSENTIAL = Feature(
    "seqsync",
    {
        "torch": "_foreach_copy_",
        "torch._C": """
            DisableTorchFunctionSubclass _are_functorch_transforms_active _current_autograd_node
            _current_graph_task_id _is_alias_of _is_fwd_grad_enabled _len_torch_dispatch_stack
            _will_engine_execute_node _autograd._get_sequence_nr _dynamo.eval_frame.set_eval_frame
            _disabled_torch_function_impl _functorch.is_legacy_batchedtensor
            _nn.linear _set_storage_access_error_msg|_set_throw_on_mutable_data_ptr""",
        "torch._C._autograd": """
            SavedTensor _pop_saved_tensors_default_hooks _push_saved_tensors_default_hooks""",
        "torch._dynamo.eval_frame": "cached_backends skip_code",
        "torch._dynamo.utils": "counters",
        "torch._ops": "HigherOrderOperator OpOverload OpOverloadPacket",
        "torch._subclasses": "FakeTensor",
        "torch.Tensor": """
            _backward_hooks _base _make_wrapper_subclass _post_accumulate_grad_hooks _version""",
        "torch.autograd": """
            Variable._execution_engine.queue_callback _engine_run_backward forward_ad._current_level
            forward_ad._set_fwd_grad_enabled function.BackwardCFunction._sequence_nr""",
        "torch.distributed": """
            ProcessGroup._get_sequence_number_for_group distributed_c10d._get_default_store
            distributed_c10d._world.pg_names""",
        "torch.nn.Module()": """
            _backward_hooks _backward_pre_hooks _buffers _call_impl _compiled_call_impl
            _forward_hooks _forward_pre_hooks _is_full_backward_hook _modules _parameters""",
        "torch.nn.modules.module": """
            _global_backward_hooks _global_backward_pre_hooks _global_forward_hooks
            _global_forward_pre_hooks""",
        "torch.nn.parallel.DistributedDataParallel": "_get_active_ddp_module",
        "torch.ops.aten.add.Tensor": "_schema",
        "torch.overrides": "_get_current_function_mode_stack _pop_mode_temporarily",
        "torch.utils._python_dispatch": "TorchDispatchMode _disable_current_modes",
        "torch.utils._pytree": "tree_flatten tree_leaves tree_map_only tree_unflatten",
        "torch.utils.checkpoint": """
            _CheckpointFrame _CheckpointFrame.save_inputs|_NoopSaveInputs _checkpoint_hook""",
    },
)

ATTENTION = Feature(
    "split attention",
    {
        "torch.ops.aten": """
            _scaled_dot_product_flash_attention_for_cpu
            _scaled_dot_product_flash_attention_for_cpu_backward
            _scaled_dot_product_flash_attention _scaled_dot_product_flash_attention_backward
            _scaled_dot_product_efficient_attention _scaled_dot_product_efficient_attention_backward
            _flash_attention_forward _flash_attention_backward
            _efficient_attention_forward _efficient_attention_backward
            _scaled_dot_product_cudnn_attention _scaled_dot_product_cudnn_attention_backward
            _cudnn_attention_forward _cudnn_attention_backward _fused_sdp_choice""",
    },
)

DDP = Feature(
    "a split model in DistributedDataParallel",
    attributes={
        "torch.nn.parallel.distributed": "reducer",
        "torch.distributed.Reducer": "_get_zeros_like_grad_buckets",
    },
)

FSDP = Feature(
    "a split model with fully_shard",
    attributes={
        "torch.distributed.fsdp._fully_shard._fully_shard": "_get_fsdp_state",
        "torch.distributed.fsdp._fully_shard._fsdp_state": """
            _fsdp_param_groups|_fsdp_param_group _pre_backward _state_ctx _training_state
            iter_forward_root""",
        "torch.distributed.fsdp._fully_shard._fsdp_param_group": """
            _reduce_dtype _training_state fsdp_params""",
        "torch.distributed.fsdp._fully_shard._fsdp_param": """
            _module_info _unsharded_param mesh_info sharded_param""",
    },
)

# Without one of its `names`, the calls run whole and say so.
FSDP1 = Feature(
    "a split model in FullyShardedDataParallel",
    {
        "torch.distributed.fsdp._runtime_utils": """
            _catch_all_reshard _finalize_params _post_backward_hook _pre_backward_hook
            _pre_forward_unshard _wait_for_computation_stream""",
        "torch.distributed.fsdp._flat_param.FlatParamHandle": """
            _reset_flat_param_grad_info_if_needed _skipped_use_sharded_views _use_sharded_views
            _uses_param_mixed_precision prepare_gradient_for_backward uses_sharded_strategy""",
        "torch.distributed.fsdp._state_dict_utils": "_unshard_fsdp_state_params",
        "torch.distributed.fsdp._unshard_param_utils": "_unshard_fsdp_state_params",
        "torch.distributed.fsdp.fully_sharded_data_parallel": "_root_pre_forward",
    },
    {
        "torch.distributed.fsdp._common_utils": "_fsdp_flattened _fsdp_wrapped_module",
        "torch.distributed.fsdp._exec_order_utils": "handles_post_forward_order",
        "torch.distributed.fsdp._flat_param": """
            _needs_pre_backward_unshard _needs_pre_forward_unshard _param_infos _params
            _post_backward_called _post_forward_index _prefetched _saved_grad_shard _shapes
            _shared_param_infos _tensors _training_state _unpadded_unsharded_size""",
        "torch.distributed.fsdp._runtime_utils": """
            _all_reduce_stream _comm_hook _comm_hooks _device_handle _exec_order_data _handle
            _in_backward_optimizers _inter_node_pg _post_backward_hook_state _post_backward_stream
            _pre_unshard_stream _ran_pre_backward_hook _sync_gradients _unshard_stream
            _use_orig_params""",
    },
)

STORAGE_USERS = Feature(
    "averaging gradients in place",
    {"torch._C": "_storage_Use_Count", "torch.UntypedStorage": "_cdata"},
    fallback="the backward pass keeps a second copy of the gradients",
)

INT8_PRODUCTS = Feature(
    "hashing weights on a GPU",
    {"torch": "_int_mm"},
    fallback="that takes several times as long",
)

SAVES = Feature(
    "noticing torch.save inside a split call",
    {"torch.serialization": "_open_zipfile_writer"},
    fallback="it writes in each turn",
)

NCCL = Feature(
    "the transport between GPUs",
    {
        "torch.distributed.ProcessGroupNCCL": "Options._timeout abort|_shutdown "
        "_start_coalescing _end_coalescing _allgather_base",
    },
)

TURNS = Feature(
    "training in turns",
    {
        "torch": "_TorchCompileInductorWrapper _inductor",
        "torch.utils.module_tracker.ModuleTracker": "_fw_post_hook _fw_pre_hook",
        "torch._C": "_dispatch_get_all_op_names _get_obj_in_tls _is_key_in_tls _stash_obj_in_tls",
        "torch._C._autograd": "CreationMeta _set_creation_meta",
        "torch.distributed.ProcessGroup": "_device_types",
        "torch.autograd": "grad_mode._unsafe_preserve_version_counter",
        "torch.distributed.distributed_c10d": "_new_process_group_helper",
        "torch.nn.parallel.DistributedDataParallel": """
            _active_ddp_module _build_debug_param_to_name_mapping _build_params_for_reducer
            _ddp_init_helper _get_ddp_logging_data _post_forward""",
        "torch._C._distributed_c10d": "_create_work_from_future",
        "torch.distributed": "_register_builtin_comm_hook _register_comm_hook",
        "torch.distributed.ProcessGroupGloo": "_Options _Options()._devices _Options()._timeout",
        "torch.distributed.Reducer": "_remove_autograd_hooks _update_process_group",
        "torch.overrides": "_get_current_function_mode_stack _pop_mode _push_mode",
        "torch.utils._python_dispatch": "_get_current_dispatch_mode_stack _pop_mode _push_mode",
    },
    attributes={
        "torch.distributed._composable.replicate": "_ddp",
        "torch.distributed.algorithms.join": "_join_config",
        "torch.nn.parallel.distributed": "_comm_hooks",
    },
)

DDP_BROADCASTS = Feature(
    "serving a call of one rank while the others wait in DDP",
    {
        "torch.distributed.Reducer": "_rebuild_buckets",
        "torch.nn.parallel.DistributedDataParallel": """
            _assign_modules_buffers _check_sync_bufs_pre_fwd _default_broadcast_coalesced
            _sync_buffers""",
    },
    fallback="such a call runs whole",
)

SINGLE = Feature(
    "SEQSYNC_SPLIT=single",
    {
        "torch._C": "_VariableFunctions _fft _len_torch_function_stack _linalg _special",
        "torch._C._functorch": "is_functorch_wrapped_tensor",
        "torch.autograd": "Variable._execution_engine.run_backward",
        "torch.Tensor": "_make_subclass",
        "torch.UntypedStorage": "_new_with_weak_ptr",
        "torch.nn.Module": "_apply",
        "torch.nn.modules.module": "_global_is_full_backward_hook",
        "torch.library": "_impls",
        "torch._library.custom_ops": "OPDEFS",
        "torch.utils.checkpoint": "_StopRecomputationError",
    },
    attributes={
        "torch.utils.checkpoint": "weak_holders early_stop",
        "torch._library.custom_ops": "_init_fn",
    },
)

PROFILER = Feature(
    "profiling",
    {"torch._C": "_autograd._profiler_enabled _profiler._RecordFunctionFast"},
    fallback="profiles have no ranges of seqsync",
)

RETAIN_GRAPH = Feature(
    "a split fused loss",
    {"torch._C._autograd": "_get_current_graph_task_keep_graph"},
    fallback="its backward pass takes more memory, as with retain_graph=True",
)

SELECTIVE = Feature(
    "attention in a selective checkpoint",
    {
        "torch._C": "_get_dispatch_stack_at",
        "torch.utils.checkpoint": "_CachedTorchDispatchMode _CachingTorchDispatchMode",
    },
    attributes={"torch.utils.checkpoint": "policy_fn"},
    fallback="the checkpoint may compute attention again, whatever its policy says",
)

TRANSFORMS = Feature(
    "a sharded tensor under torch.vmap or torch.func",
    {"torch._functorch.pyfunctorch": "temporarily_clear_interpreter_stack"},
    fallback="the transform may raise an error unless it gets seqsync.torch.whole(x)",
)

CAPTURE = Feature(
    "flex_attention or torch.compile in a split model",
    {
        "torch._C": "DisableTorchFunction _dispatch_keys",
        "torch._dynamo": """
        lookup_backend mark_static optimize output_graph.OutputGraph.call_user_compiler
        convert_frame._compile source.AttrSource trace_rules.check""",
        "torch._dynamo.guards.GuardBuilder": "CONSTANT_MATCH TYPE_MATCH",
        "torch._dynamo.variables.builder.VariableBuilder": "_wrap wrap_tensor",
        "torch._subclasses": "FakeTensorMode",
        "torch.fx.experimental.symbolic_shapes": "_iterate_exprs",
    },
    attributes={
        "torch._dynamo.output_graph": """
            compiler_fn export graph guards input_source_to_sizes_strides root_tracer root_tx
            side_effects tracers""",
        "torch._dynamo.side_effects": "id_to_variable is_modified store_attr_mutations",
        "torch._dynamo.symbolic_convert": """
            f_code f_globals f_locals import_source instruction_pointer output parent""",
        "torch._dynamo.variables.base": "as_proxy mutation_type python_type realize",
        "torch._dynamo.variables.builder": "example is_tensor pass_arg_as_tensor source tx",
        "torch._dynamo.variables.misc": "fn_cls",
        "torch._guards": "create_fn make_guard originating_source",
    },
    fallback="both may raise an error; without them, the results are right",
)

# PyTorch has `DICT_NOT_CONTAINS` since 2.12. Older versions can express that guard too, but their
# Dynamo then fails to trace seqsync's wrappers.
COMPILE = Feature(
    "a split layer under torch.compile",
    {
        "torch._C": """
            _autograd._saved_tensors_hooks_enable _autograd._saved_tensors_hooks_is_enabled
            _dynamo.eval_frame._set_lru_cache _is_torch_function_enabled""",
        "torch._dispatch.python": "enable_python_dispatcher",
        "torch._dynamo": """
            config.accumulated_recompile_limit config.assume_static_by_default
            config.patch config.recompile_limit config.suppress_errors
            exc.Unsupported source.LocalSource source.WeakRefCallSource
            symbolic_convert.InstructionTranslatorBase.step
            types.ConvertFrameReturn types.FrameAction types.FrameExecStrategy""",
        "torch._dynamo.guards.GuardBuilder": """
            DICT_NOT_CONTAINS EMPTY_NN_MODULE_HOOKS_DICT ID_MATCH SEQUENCE_LENGTH""",
        "torch._dynamo.variables": """
            AutogradFunctionVariable.call_apply BaseListVariable ConstantVariable
            LazyVariableTracker.realize_all TensorVariable.dynamic_getattr
            UserDefinedObjectVariable UserFunctionVariable.call_function
            base.AttributeMutationExisting base.ValueMutationExisting builder.GraphArg
            tensor.SymNodeVariable""",
        "torch._guards": "TracingContext.try_get",
        "torch._subclasses.fake_tensor": "FakeTensor FakeTensorMode",
        "torch": "_check nn.attention._cur_sdpa_kernel_backends",
        "torch.fx.experimental.symbolic_shapes": """
            DimDynamic SYMPY_INTERP SymExprPrinter ShapeEnv.create_symbol ShapeEnv.create_symintnode
            ShapeEnv.create_unbacked_symint ShapeEnv.ignore_fresh_unbacked_symbols
            ShapeEnv.produce_guards_expression""",
        "torch.utils._sympy": "interp.sympy_interp reference.PythonReferenceAnalysis",
    },
    fallback="the graph breaks at each operator on a sharded tensor and fullgraph=True fails; the "
    "results are right, but the model may be faster without torch.compile",
)

# Names that are only compared with text, asked for with a default, or set for PyTorch to read, by a
# module or class that has them. Nothing raises if one is renamed, so only the tests notice that.
MATCHED = {
    "torch._C._autograd": "_top_saved_tensors_default_hooks",
    "torch._C._autograd.SavedTensor": "data unpack_hook",
    "torch._C._functions.TanhBackward0": "_saved_result",
    "torch._compile": "__dynamo_disable",
    "torch._dynamo.decorators": "_dynamo_dynamic_indices",
    "torch._dynamo.eval_frame": """
        _orig_mod _torchdynamo_disable_recursive _torchdynamo_orig_backend
        _torchdynamo_orig_callable""",
    "torch._dynamo.variables.builder": "_dynamo_propagated_dynamic_indices",
    "torch._dynamo.variables.higher_order_ops": "_checkpoint_context_fn",
    "torch._dynamo.variables.ctx_manager": """
        _enter_autocast _exit_autocast _enter_inference_mode _exit_inference_mode
        _grad_increment_nesting _grad_decrement_nesting _jvp_increment_nesting
        _jvp_decrement_nesting _vmap_increment_nesting _vmap_decrement_nesting
        _saved_tensors_hooks_disable _sdpa_kernel _set_fwd_grad_enabled _set_grad_enabled""",
    "torch._dynamo.variables.tensor": "_get_data_attr",
    "torch._dynamo.variables.torch": "_set_deterministic_algorithms",
    "torch._dynamo.trace_rules": "_enter_dual_level _exit_dual_level _log_api_usage_once",
    "torch._library.custom_ops": "_opoverload",
    "torch._meta_registrations": "_grouped_mm _scaled_mm _scaled_mm_v2",
    "torch.autograd.graph": "_input_metadata",
    "torch.distributed": "fsdp._fully_shard|_composable.fsdp",
    "torch.distributed._composable.replicate": "_ReplicateState",
    "torch.distributed.ProcessGroup": "_allgather_base _get_backend _reduce_scatter_base",
    "torch.distributed.fsdp._fully_shard._fully_shard": "_is_fsdp_managed_module",
    "torch.distributed.fsdp._fully_shard._fsdp_param_group": """
        RegisterPostBackwardFunction _get_partial_reduce_grad _partial_reduce_output
        _reduce_scatter_comm""",
    "torch.distributed.fsdp._fully_shard._fsdp_param": "unsharded_accumulated_grad",
    "torch.distributed.fsdp._fully_shard._fsdp_collectives": "gradient_divide_factor",
    "torch.nn.attention": """
        _get_sdp_priority_order _is_sdp_priority_order_active _set_sdp_priority_order""",
    "torch.nn.attention.flex_attention": """
        _flex_attention_hop_wrapper _validate_block_mask_shape _warn_once""",
    "torch.nn.modules._functions": "BackwardHookFunction",
    "torch.nn.modules.module": "_has_any_global_hook",
    "torch.nn.parallel.distributed": """
        _DDPSink _ddp_params_and_buffers_to_ignore _delay_all_reduce_params _use_python_reducer""",
    "torch.utils.checkpoint": "recompute_fn",
    "torch.utils.data.dataloader": "_BaseDataLoaderIter",
}
