"""Scripts for one GPU with kernels, rules, quantized weights, masks and offloading.

It is not named kernels.py, since transformers imports a package of that name.
"""

import functools
import importlib
import io
import itertools
import warnings

import common
import torch
import torch.nn.functional as F
from common import DEVICE, note
from torch import nn
from torch.autograd import Function
from torch.autograd.graph import save_on_cpu
from torch.utils.checkpoint import checkpoint

from seqsync.torch import register_rule, whole
from seqsync.torch._samples import all_samples
from seqsync.torch._samples.sample import Draw
from seqsync.torch._sharded.call import OUTPUT, running
from seqsync.torch._sharded.operators import tensors_in
from seqsync.torch._single import calls, orders, split_call

TOKENS, WIDTH, HEADS = 50, 48, 6
CASES = {}


def case(function):
    CASES[function.__name__] = function
    return function


def cases(function, **arguments):
    """Adds a case for each keyword, whose value is the argument of `function`."""
    CASES.update({name: functools.partial(function, x) for name, x in arguments.items()})


def report():
    """Notes what the latest split call and its backward pass have not split."""
    for model in calls.models():
        call, model.latest = model.latest, None
        if call:
            note("gathers", [name for name, _ in call.gathers if not name.startswith(OUTPUT)])
            note("whole FLOPs", call.flops["unsplit"])


def train(model, loss_of, steps=2):
    """The second step finds all that the first has cached."""
    results = {}
    for step in range(steps):
        loss = loss_of(model)
        if loss.requires_grad:
            loss.backward()
        report()
        results[f"loss {step}"] = loss
        for name, p in model.named_parameters():
            if p.grad is not None:
                results[f"{name} {step}"] = p.grad
                p.data -= 0.05 * p.grad
                p.grad = None
    return results


# The samples of the table of kernels


class Operands(Draw):
    def tokens(self, *shape, axis=1, scale=1, dtype=None):
        x = self.weight(*shape, scale=scale, dtype=dtype).clone()
        if running.call:  # No operator of a sample would begin the split.
            x = orders.order(split_call._rows, x.movedim(axis, 0)).movedim(0, axis)
        return x.clone(memory_format=torch.contiguous_format)


class OfSample(nn.Module):
    def __init__(self, sample):
        super().__init__()
        self.run = functools.partial(sample.run, importlib.import_module(sample.library))
        self.draw = Operands(torch.device(DEVICE), sample.dtype_on(torch.device(DEVICE)))
        self.stack = nn.ModuleList(nn.Sequential(nn.Identity()) for _ in range(2))  # as a model has

    def forward(self, _):
        self.draw.rewind()
        return tensors_in([self.run(self.draw)], [])


def of_sample(sample):
    model = OfSample(sample)
    outputs = model(torch.zeros(1, TOKENS, 1))
    report()
    results = {f"result {i}": x.detach().clone() for i, x in enumerate(outputs)}
    losses = [(x * torch.randn(x.shape)).sum() for x in outputs if x.requires_grad]
    if losses:
        sum(losses).backward()
    results |= {name: p.grad for name, p in model.named_parameters() if p.grad is not None}
    return {name: relative(x) for name, x in results.items()}


def relative(x):
    """Samples sum many terms of any size, so an error counts against the largest value."""
    x = whole(x).double()
    scale = x.nan_to_num(0, 0, 0).abs().max().clamp(min=1e-30) if x.numel() else x.new_ones(())
    return torch.cat([(x / scale).flatten(), scale.log().view(1)])


cases(of_sample, **{f"sample_{name}": x for name, x in all_samples().items()})


# A denoiser with one part replaced


def sdpa(q, k, v):
    return F.scaled_dot_product_attention(*(x.transpose(1, 2) for x in (q, k, v))).transpose(1, 2)


class Block(nn.Module):
    def __init__(self, attend, activation):
        super().__init__()
        self.attend = attend
        self.activation = activation
        self.gain = nn.Parameter(torch.rand(WIDTH))
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, HEADS, -1)).unbind(2)
        return x + self.out(self.activation(self.attend(q, k, v).flatten(2), self.gain))


class Denoiser(nn.Module):
    def __init__(self, attend=sdpa, activation=torch.mul, run=lambda block, x: block(x)):
        super().__init__()
        self.run = run
        self.first = nn.Linear(8, WIDTH)
        self.blocks = nn.ModuleList(Block(attend, activation) for _ in range(2))
        self.last = nn.Linear(WIDTH, 8)
        self.to(DEVICE)

    def forward(self, x):
        return self.last(functools.reduce(lambda y, f: self.run(f, y), self.blocks, self.first(x)))


def denoise(model):
    x = torch.randn(1, TOKENS, 8).to(DEVICE)
    return F.mse_loss(model(x), x.flip(-1))


def recomputed(block, x):
    return checkpoint(block, x, use_reentrant=False)


def reentrant(block, x):
    return checkpoint(block, x, use_reentrant=True)


def flash(q, k, v):
    from flash_attn import flash_attn_func

    return flash_attn_func(q, k, v, causal=True, window_size=(9, 0))


def with_flash(run):
    return train(Denoiser(flash, run=run), denoise)


cases(with_flash, flash_in_checkpoint=recomputed, flash_in_reentrant_checkpoint=reentrant)


@case
def sage_imported_late():
    def attend(q, k, v):
        from sageattention import sageattn

        return sageattn(*(x.half() for x in (q, k, v)), tensor_layout="NHD").float()

    with torch.inference_mode():
        return train(Denoiser(attend), denoise)


@case
def xformers_in_checkpoint():
    from xformers.ops import LowerTriangularMask, memory_efficient_attention

    attend = functools.partial(memory_efficient_attention, attn_bias=LowerTriangularMask())
    return train(Denoiser(attend, run=recomputed), denoise)


# FlexAttention


def unfused_flex():
    from torch.nn.attention import flex_attention

    flex_attention._validate_device = lambda *_: None  # The operator has a backward pass on CPUs.
    warnings.filterwarnings("ignore", "flex_attention called without")
    return flex_attention


def with_flex(backend):
    flex = unfused_flex()
    function = flex.flex_attention
    function = torch.compile(function, backend=backend) if backend else function
    slopes = torch.rand(HEADS, device=DEVICE)
    mask = flex.create_block_mask(lambda b, h, i, j: i >= j, 1, 1, TOKENS, TOKENS, DEVICE)

    def attend(*operands):
        q, k, v = (x.transpose(1, 2) for x in operands)
        out = function(q, k, v, lambda score, b, h, i, j: score + slopes[h] * (j - i), mask)
        return out.transpose(1, 2)

    return train(Denoiser(attend), denoise)


cases(with_flex, flex=None, compiled_flex="aot_eager")


# Rules


FILES = {"own": "scaling", "installed": "installed_scaling"}
RULES = {"pattern": "...*, * -> ...*", "names": "x:...* gain:* -> ...*", "replacement": torch.mul}


def with_rule(names):
    file, form, rule = names
    kernel = register_rule(getattr(importlib.import_module(FILES[file]), form), RULES[rule])
    function = kernel.apply if isinstance(kernel, type) else kernel
    return train(Denoiser(activation=function, run=recomputed), denoise)


combinations = itertools.product(FILES, ["function", "Scale", "operator"], RULES)
cases(with_rule, **{"_".join(names): names for names in combinations})


@case
def module_in_place():
    model = Denoiser()
    for block in model.blocks:
        register_rule(block.out, "...* -> ...*", in_place=True)
    return train(model, denoise)


# Checkpoints and offloading


def host_checkpoint(store=lambda x: x.to("cpu", copy=True), load=lambda x: x.to(DEVICE)):
    """As in Unsloth and in many trainers."""

    class HostCheckpoint(Function):
        @staticmethod
        def forward(ctx, function, x):
            ctx.function, ctx.stored = function, store(x)
            return function(x)

        @staticmethod
        def backward(ctx, grad):
            x = load(ctx.stored).detach().requires_grad_()
            with torch.enable_grad():
                output = ctx.function(x)
            torch.autograd.backward(output, grad)
            return None, x.grad

    return HostCheckpoint


def to_bytes(x):
    torch.save(x.detach(), file := io.BytesIO())
    return file.getvalue()


@case
def unknown_checkpoint():
    function = host_checkpoint()
    return train(Denoiser(run=lambda block, x: function.apply(block.__call__, x)), denoise)


def registered_checkpoint(arguments):
    function = register_rule(host_checkpoint(*arguments), "checkpoint")
    return train(Denoiser(run=function.apply), denoise)


cases(
    registered_checkpoint,
    registered_checkpoint=(),
    checkpoint_in_bytes=(to_bytes, lambda data: torch.load(io.BytesIO(data))),
)


@case
def deepspeed_checkpoint():
    from deepspeed.runtime.activation_checkpointing import checkpointing

    return train(Denoiser(run=checkpointing.checkpoint), denoise)


@case
def selective_checkpoint():
    from torch.utils.checkpoint import create_selective_checkpoint_contexts

    contexts = functools.partial(
        create_selective_checkpoint_contexts, [torch.ops.aten.addmm.default]
    )
    run = functools.partial(checkpoint, use_reentrant=False, context_fn=contexts)
    return train(Denoiser(run=run), denoise)


def wrapped_blocks(name):
    from torch.distributed.algorithms._checkpoint import checkpoint_wrapper

    model = Denoiser()
    model.blocks = nn.ModuleList(map(getattr(checkpoint_wrapper, name), model.blocks))
    return train(model, denoise)


cases(wrapped_blocks, checkpoint_wrapper="checkpoint_wrapper", offload_wrapper="offload_wrapper")


def saved_on_host(run):
    def loss_of(model):
        with save_on_cpu(pin_memory=DEVICE == "cuda"):
            return denoise(model)

    return train(Denoiser(run=run), loss_of)


cases(saved_on_host, on_host=lambda block, x: block(x), checkpoints_on_host=recomputed)


@case
def offloading_of_trl():
    from trl.models.activation_offloading import OffloadActivations

    def loss_of(model):
        with context:
            return denoise(model)

    has_gpu = DEVICE == "cuda"
    context = OffloadActivations(use_pin_memory=has_gpu, use_streams=has_gpu, min_offload_size=64)
    return train(Denoiser(run=recomputed), loss_of)


@case
def offloaded_weights():
    from accelerate import cpu_offload

    with torch.no_grad():
        return train(cpu_offload(Denoiser(), torch.device(DEVICE)), denoise)


# Quantized weights


def with_bitsandbytes(arguments):
    import bitsandbytes

    name, options, is_training = arguments
    model = Denoiser(run=recomputed)
    for block in model.blocks:
        quantized = getattr(bitsandbytes.nn, name)(WIDTH, 3 * WIDTH, **options)
        quantized.load_state_dict(block.qkv.state_dict())
        block.qkv = quantized.requires_grad_(False).to(DEVICE)
    return train(model.train(is_training), denoise)


def with_torchao(name):
    from torchao import quantization

    model = Denoiser()
    quantization.quantize_(model.blocks[0].requires_grad_(False), getattr(quantization, name)())
    with torch.set_grad_enabled("WeightOnly" in name):
        return train(model, denoise)


def in_low_precision(name):
    """Only the first product is quantized, since rounding would amplify other differences."""
    from support.sharded.low_precision import LAYERS

    model = Denoiser()
    model.blocks[0].qkv = LAYERS[name](nn.Sequential(model.blocks[0].qkv))
    return train(model, denoise, steps=1)


cases(
    with_bitsandbytes,
    nf4=("Linear4bit", {"quant_type": "nf4", "compute_dtype": torch.float32}, True),
    llm_int8=("Linear8bitLt", {"has_fp16_weights": False, "threshold": 2.0}, False),
    llm_int8_dequantized=("Linear8bitLt", {"has_fp16_weights": False}, True),
)
cases(
    with_torchao,
    int8_weights="Int8WeightOnlyConfig",
    float8_weights="Float8WeightOnlyConfig",
    int8_activations="Int8DynamicActivationInt8WeightConfig",
)
cases(
    in_low_precision,
    float8_training="tensorwise",
    float8_training_by_rows="rowwise",
    qat_int8="QAT, int8",
    qat_int4="QAT, int4 weights",
    qat_float8="QAT, float8 per tensor",
    float8_casts="casts",
)


@case
def layerwise_casting():
    from diffusers.hooks import apply_layerwise_casting

    model = Denoiser()
    apply_layerwise_casting(model.blocks, torch.float8_e4m3fn, torch.float32, ())
    with torch.no_grad():
        return train(model, denoise)


# transformers


def batches():
    from support.tiny_models import packed, text

    return text(2, 80, left=(5,), right=(0, 9)), packed(31, 1, 48)


def predict(model, batches):
    remaining = iter(batches)

    def loss_of(model):
        batch = next(remaining)
        return model(
            **{k: x.to(DEVICE) if torch.is_tensor(x) else x for k, x in batch.items()}
        ).loss

    return train(model.to(DEVICE), loss_of, len(batches))


def decoder(arguments):
    from support.tiny_models import tiny
    from transformers import modeling_flash_attention_utils as flash_utils

    kind, attention = arguments
    if "flash" in attention:
        flash_utils.is_flash_attn_2_available = lambda: True
        flash_utils.lazy_import_flash_attention(attention)
    if "flex" in attention:
        from transformers.integrations import flex_attention as integration

        function = unfused_flex().flex_attention  # Inductor has no backward pass on CPUs.
        integration.compile_friendly_flex_attention = lambda *x, training, **kw: function(*x, **kw)
    model = tiny(kind)
    model.config._attn_implementation_internal = attention
    if kind == "qwen2":
        model.gradient_checkpointing_enable({"use_reentrant": False})
    return predict(model, batches())


ATTENTIONS = "sdpa eager flash_attention_2 flash_attention_3 flex_attention".split()
DECODERS = "qwen2 gemma2 gpt_oss gpt2 mixtral bloom".split()  # The first three have windows.
cases(decoder, **{f"{kind}_{x}": (kind, x) for kind in DECODERS for x in ATTENTIONS})


@case
def bert():
    from support.tiny_models import text, tiny
    from transformers import AutoModelForMaskedLM

    options = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
    return predict(tiny("bert", AutoModelForMaskedLM, **options), [text(2, 80, right=(0, 9))] * 2)


@case
def tiled_loss():
    from support.tiny_models import tiny

    model = tiny(vocab_size=40_000)
    model.register_forward_hook(
        lambda _, __, output: note("is deferred", bool(getattr(output.logits, "head", None)))
    )
    return predict(model, batches())


@case
def liger_llama():
    from liger_kernel.transformers import apply_liger_kernel_to_llama
    from support.tiny_models import packed, text, tiny

    apply_liger_kernel_to_llama(model=(model := tiny()))
    return predict(model, [text(2, 17, right=(0, 8)), packed(9, 4, 7)])


if __name__ == "__main__":
    common.warn_of_small_tensors()
    common.main(CASES)
