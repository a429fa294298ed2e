"""Checks the arguments of an attention call, and chooses how it runs across the ranks.

A call runs at one of three sites. Each takes and returns shards in the layout of the step and the
dtype of the layer, and its autograd node keeps it for the backward pass:

    HostSite      K/V go through the daemon's shared memory. It serves every option.
    DeviceSite    Tensors stay on the device, and go through torch.distributed.
    ScriptSite    The same, but the script's own function runs, since no results need a merge.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections import Counter
from collections.abc import Hashable

import torch
from torch import Tensor

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch._core import streams
from seqsync.torch._core.attention import kept, selective
from seqsync.torch._core.attention.choice import AttentionChoice, HostKernels
from seqsync.torch._core.attention.device import DeviceSite
from seqsync.torch._core.attention.host import HostSite
from seqsync.torch._core.attention.script import ScriptAttention, ScriptSite, Sdpa
from seqsync.torch._core.step_state import StepState
from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._kernels import fused, names, varlen
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.mask import Mask, check_is_mask, is_window
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._plan.workload import MERGE_SLOWDOWN
from seqsync.torch._transport.memory import on_host

_NOTABLE_SLOWDOWN = 1.15  # smaller ones are within the error of the estimates


def prepare_self_attention(
    step: StepState,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    *,
    mask: Mask | None,
    script: ScriptAttention | None = None,
    scale: float | None = None,
    dropout: float = 0.0,
    softcap: float | None = None,
    alibi_slopes: Tensor | None = None,
) -> Prepared:
    """For `Step.attention`. `script` is the function for which it stands in a split model."""
    step.layout.check(k, "k")
    if mask is not None:
        check_is_mask(mask)
        if all(mask == batch_mask for batch_mask in step.batch.masks):
            mask = None
    options = checked_options(step, q, k, v, scale, dropout, softcap, alibi_slopes)
    return Prepared(step, (q, k, v), options, mask=mask, cross=False, script=script)


class Prepared:
    """An attention call that has been checked and planned. Creating it is collective.

    It serves all layers of the step with such operands and options, while `torch_state` stays.
    `mask` replaces those of the batch.
    """

    def __init__(
        self,
        step: StepState,
        operands: tuple[Tensor, Tensor, Tensor],
        options: Options,
        *,
        mask: Mask | None,
        cross: bool,
        script: ScriptAttention | None = None,
    ) -> None:
        q, k, v = operands
        step.layout.check(q, "q")
        dtype, self._output_dtype = _dtypes(q, k, v)
        self._converts = not q.dtype == k.dtype == v.dtype == dtype
        self._step = step
        self._options = options

        # The layers of a model repeat a few kinds of call.
        shapes = q.shape[1:], v.shape[1:]
        function = script and (type(script), script.is_callable, fused.enabled_kernels())
        key = shapes, dtype, q.device, mask, cross, options.features, function
        if key not in step.attention_choices:
            layer = Layer(q.shape[1], v.shape[1], q.shape[2], v.shape[2], dtype, mask, cross)
            step.attention_choices[key] = _choose(step, layer, q.device, options, script)
            if script and q.is_cuda:
                plain = dataclasses.replace(layer, dtype=self._output_dtype)
                kernel = script.kernel(_problem(step, plain, q.device, options, script))
                step.jobs.has_unfused_attention |= kernel == names.PRODUCTS
        self._choice = choice = step.attention_choices[key]
        self._script_site: ScriptSite | None = None
        if choice.problem and choice.runs_script:
            self._script_site = ScriptSite(DeviceSite.plan(step, choice.problem))

    def __call__(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        sinks: Tensor | None,
        script: ScriptAttention | None = None,
    ) -> Tensor:
        """Returns this rank's shard of the output. Collective."""
        step = self._step
        layer = self._choice.layer
        if sinks is not None:
            _check_per_head("sinks", sinks, q)
        options = self._options
        if options.dropout:
            # A checkpoint restores the random state, so its recomputation draws the same seed.
            options = dataclasses.replace(options, seed=streams.draw_seed(q.device))
            step.dropout.note_other_masks("attention dropout")
        step.count_call(layer, q.device)

        if not self._script_site:
            q, options = _with_positive_scale(q, options)
        if self._converts:
            q, k, v = (x.to(layer.dtype) for x in (q, k, v))
        if not layer.on_device:
            number = step.layer_calls[layer] - 1
            site = HostSite(step, layer, number, self._choice.kernels, _with_seed(step, options))
            out = site.run(q, k, v, sinks, self._slot(script, q.device))
        elif options.dropout:
            # With one random stream, the heads of all ranks would get the same masks.
            with streams.seeded(q.device, options.seed, step.group.rank):
                out = self._on_device((q, k, v, sinks), options, script)
        else:
            out = self._on_device((q, k, v, sinks), options, script)
        return out if layer.dtype == self._output_dtype else out.to(self._output_dtype)

    def _slot(self, script: ScriptAttention | None, device: torch.device) -> kept.KeptCall | None:
        """Returns where a checkpoint keeps the results of this call, if one does."""
        step = self._step
        if not step.keeps_attention:
            call = script, step.batch, self._choice.layer, self._options, device
            return kept.next_slot(lambda: selective.saves_attention(*call))
        return kept.next_slot()

    def _keeping_dtype(self, device: torch.device) -> contextlib.AbstractContextManager[object]:
        """Keeps autocast from undoing a conversion for a GPU that has no kernel for its dtype."""
        if self._choice.layer.dtype == self._output_dtype:
            return contextlib.nullcontext()
        return torch.autocast(device.type, enabled=False)

    def _on_device(
        self,
        operands: tuple[Tensor, Tensor, Tensor, Tensor | None],
        options: Options,
        script: ScriptAttention | None,
    ) -> Tensor:
        """Runs the call on the device transport, and notes its kernels."""
        step = self._step
        _, _, problem, script_kernel, _ = self._choice
        if self._script_site:
            assert script and script_kernel
            with self._keeping_dtype(operands[0].device):
                out, other_kernel = self._script_site.run(script, *operands)
            if step.in_block:
                step.kernels[other_kernel or script_kernel, True] += 1
            return out

        assert problem
        if script:
            options = script.for_merging(options)
        site = DeviceSite.plan(step, problem._replace(options=options))
        out = site.run(*operands, self._slot(script, problem.device))
        if site.pairs and step.in_block:
            step.kernels.update((name, False) for name in site.kernels)
            excess_work = script.excess_work if script else 1
            _warn_if_slow(site.pairs, script_kernel, excess_work, problem.device)
        return out


def torch_state(device: torch.device) -> Hashable:
    """Returns the settings of PyTorch from which a `Prepared` follows."""
    kind = device.type
    is_autocast = kind in ("cpu", "cuda") and torch.is_autocast_enabled(kind)
    return (
        device,
        is_autocast and torch.get_autocast_dtype(kind),
        kind == "cuda" and fused.enabled_kernels(),
    )


def _with_seed(step: StepState, options: Options) -> Options:
    """Gives dropout the seed of rank 0, so that the masks are the same on any number of ranks."""
    if not options.dropout:
        return options
    (seed,), *_ = step.group.numbers(options.seed)
    return dataclasses.replace(options, seed=seed)


def _warn_if_slow(
    pairs: Counter[str], script_kernel: str | None, excess_work: float, device: torch.device
) -> None:
    """Warns if the kernels that have computed `pairs` take longer than that of one process."""
    usual = script_kernel or names.TORCH_FLASH
    times = Counter({name: n * names.slowdown(name, usual, device) for name, n in pairs.items()})
    slowdown = times.total() / pairs.total() / excess_work
    ((kernel, _),) = times.most_common(1)
    if script_kernel and slowdown >= _NOTABLE_SLOWDOWN:
        warn(
            f"attention runs in {kernel} instead of {script_kernel}, which does not support this "
            f"split of the sequences; the kernel takes an estimated {round(slowdown, 1):g} times "
            "as long",
            key=("slow kernel", kernel, script_kernel),
        )
    elif kernel == names.PRODUCTS:
        warn(
            f"attention runs as {names.PRODUCTS}, which is far slower than a fused kernel; for "
            "soft-capping, choose FlashAttention",
            key=("slow kernel", kernel),
        )


def _choose(
    step: StepState,
    layer: Layer,
    device: torch.device,
    options: Options,
    script: ScriptAttention | None,
) -> AttentionChoice:
    """Completes `layer` for the planner, and decides how its calls run. Collective."""
    on_device = _stays_on_device(step, device, options, script is not None)
    kernels = _host_kernels(step, device, layer.dtype, options)
    split = step.settings.split
    if not on_device and split not in kernels.splits:
        split = "keys"
    layer = dataclasses.replace(layer, split=split, streams=kernels.can_stream, on_device=on_device)
    if not on_device:
        return AttentionChoice(layer, kernels)
    return _choose_on_device(step, AttentionChoice(layer, kernels), device, options, script)


def _host_kernels(
    step: StepState, device: torch.device, dtype: torch.dtype, options: Options
) -> HostKernels:
    """Returns the fastest kernels for a call. It may ask all ranks for their hardware."""
    is_cpu_bfloat16 = device.type == "cpu" and dtype == torch.bfloat16
    may_pass_keys = step.settings.split in ("auto", "keys")
    torch_is_faster = False
    if is_cpu_bfloat16 and options.is_plain and may_pass_keys:
        torch_is_faster = step.jobs.current.hardware(step.group).torch_bfloat16
    return HostKernels.choose(device, torch_is_faster)


def _problem(
    step: StepState,
    layer: Layer,
    device: torch.device,
    options: Options,
    script: ScriptAttention | None,
) -> varlen.Problem:
    lengths = step.batch.lengths
    mask = layer.mask or step.batch.masks[0]
    return varlen.Problem(
        layer,
        device,
        script.for_merging(options) if script else options,
        longest=max(lengths),
        window=mask.first + 1 if is_window(mask) else None,
        is_dense=len(lengths) == 1 and mask == Mask.full(),
    )


@unrecorded
def _choose_on_device(
    step: StepState,
    choice: AttentionChoice,
    device: torch.device,
    options: Options,
    script: ScriptAttention | None,
) -> AttentionChoice:
    problem = _problem(step, choice.layer, device, options, script)
    if script is None:
        return choice._replace(problem=problem)

    kernel = script.kernel(problem)
    if script.is_callable and device.type == "cuda":
        slowdown = names.slowdown(problem.expected_kernel(), kernel, device) / script.excess_work
        slowdown = slowdown if slowdown >= _NOTABLE_SLOWDOWN else MERGE_SLOWDOWN
        problem = problem._replace(layer=dataclasses.replace(choice.layer, merge_slowdown=slowdown))
    site = DeviceSite.plan(step, problem)
    sequences = site.schedule.whole if script.is_callable else None
    most_heads = max(len(queries) for queries, _ in site.schedule.heads)
    runs_script = bool(sequences and script.serves(problem, sequences, most_heads))
    if step.keeps_attention and not isinstance(script, Sdpa):
        # Its kernels may be hidden from `kept_kernels.py`, so it runs only if it is much faster.
        slowdown = names.slowdown(problem.expected_kernel(), kernel, device)
        runs_script = runs_script and slowdown >= _NOTABLE_SLOWDOWN
    return AttentionChoice(problem.layer, choice.kernels, problem, kernel, runs_script)


def _dtypes(q: Tensor, k: Tensor, v: Tensor) -> tuple[torch.dtype, torch.dtype]:
    """Returns the dtype that the kernels get, and that of the output."""
    dtype = q.dtype
    if not dtype == k.dtype == v.dtype:
        dtype = torch.float32  # any two of the supported types promote to it
    output_dtype = q.dtype
    device_type = q.device.type
    if torch.is_autocast_enabled(device_type):
        dtype = torch.get_autocast_dtype(device_type)
        output_dtype = dtype
    if dtype == torch.bfloat16 and q.is_cuda and not fused.has_bfloat16(q.device):
        dtype = torch.float32
    return dtype, output_dtype


def _with_positive_scale(q: Tensor, options: Options) -> tuple[Tensor, Options]:
    """Moves the sign of the scale into `q`.

    The C library takes 0 for the default, and PyTorch's kernels give NaN below it.
    """
    if options.scale < 0:
        return -q, dataclasses.replace(options, scale=-options.scale)
    if options.scale == 0:
        return q * 0, dataclasses.replace(options, scale=1)
    return q, options


def _stays_on_device(
    step: StepState, device: torch.device, options: Options, has_script: bool
) -> bool:
    """Returns whether attention takes the device transport. Says once why it cannot."""
    if step.jobs.min_ranks:
        if step.jobs.wants_device_transport(device):
            _warn_of_staging("an elastic job")
        return False
    if not step.group.transport.serves(device):
        return False
    # On CPUs and in the explicit API, a dropout mask follows from the tokens' indices.
    is_gpu = device.type == "cuda"
    needs_staging = {
        "attention dropout": options.dropout and not (is_gpu and has_script),
        "soft-capping": options.softcap and not is_gpu,
        "ALiBi": options.alibi_slopes is not None,
    }
    for reason, applies in needs_staging.items():
        if applies:
            _warn_of_staging(reason)
            return False
    return True


def _warn_of_staging(reason: str) -> None:
    warn(
        f"with {reason}, attention stages K/V through the daemon's host memory, which on GPUs is "
        "far slower than the device transport",
        key=("staging", reason),
    )


def checked_options(
    step: StepState,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    scale: float | None,
    dropout: float,
    softcap: float | None,
    slopes: Tensor | None,
) -> Options:
    """Checks the arguments, and returns the kernels' options."""
    check_heads(q, k, v)
    step.check_open()
    if not 0 <= dropout <= 1:
        raise Error(f"dropout is {dropout}; it must be 0 to 1")
    if softcap is not None and not 1e-10 <= softcap <= 1e10:
        raise Error(f"softcap is {softcap}; it must be 1e-10 to 1e10, or None")
    if slopes is not None:
        _check_per_head("alibi_slopes", slopes, q)
        if slopes.requires_grad and torch.is_grad_enabled():
            raise UnsupportedError("alibi_slopes get no gradient; detach them")
        slopes = on_host(slopes, torch.float32).clone()
    if scale is None:
        scale = q.shape[2] ** -0.5
    return Options(scale, dropout, softcap=softcap or 0, alibi_slopes=slopes)


def _check_per_head(name: str, x: Tensor, q: Tensor) -> None:
    if x.shape != q.shape[1:2]:
        raise Error(f"{name} has shape {tuple(x.shape)}; it must be ({q.shape[1]},), one per head")


def _listed(shapes: tuple[torch.Size, ...]) -> str:
    return ", ".join(str(tuple(shape)) for shape in shapes)


def check_heads(q: Tensor, k: Tensor, v: Tensor) -> None:
    """Raises unless the shapes fit together and the kernels serve the dtypes."""
    shapes = q.shape, k.shape, v.shape
    for shape in shapes:
        if len(shape) != 3 or 0 in shape[1:]:
            raise Error(
                "q, k and v must be [tokens, heads, head_dim], but their shapes are "
                + _listed(shapes)
            )
    if k.shape[:2] != v.shape[:2] or q.shape[2] != k.shape[2] or q.shape[1] % k.shape[1]:
        raise Error(
            "k and v need the same tokens and heads, q a multiple of those heads and the "
            f"head_dim of k, but their shapes are {_listed(shapes)}"
        )
    for x in (q, k, v):
        if x.dtype not in (torch.float32, torch.bfloat16, torch.float16):
            raise UnsupportedError(
                f"attention accumulates in float32 and cannot serve {x.dtype}; "
                "use float32, bfloat16 or float16"
            )
