"""The ways of a server for generation such as ComfyUI, and step caches at a real width."""

import functools
import gc
import os
from concurrent.futures import ThreadPoolExecutor

os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "backend:cudaMallocAsync"  # before PyTorch is loaded

import common
import torch
import torch.nn.functional as F
from common import Denoiser, clip, note
from fused_kernels import report
from torch import nn

WIDTH = 512  # Helpers keep weights of this size, if their link is slow.
FLOAT8 = torch.float8_e4m3fn
# Helpers keep weights only in the room that they have beyond the script's.
OTHER_MODELS = torch.empty(64 << 20, dtype=torch.uint8, device="cuda")


class Block(nn.Module):
    """`linear(x, layer)` decides how a layer's weight gets to the product."""

    def __init__(self, linear, width):
        super().__init__()
        self.linear = linear
        self.inner = nn.Linear(width, width, bias=False)
        self.out = nn.Linear(width, width, bias=False)

    def forward(self, x):
        heads = self.linear(x, self.inner).unflatten(-1, (4, -1)).transpose(1, 2)
        mixed = F.scaled_dot_product_attention(heads, heads, heads).transpose(1, 2).flatten(2)
        return x + self.linear(mixed, self.out)


def serve(linear, load=lambda blocks: None, between=lambda blocks: None):
    """Builds a model and runs two steps, in a worker thread and in inference mode."""

    @torch.inference_mode()
    def work():
        model = Denoiser(functools.partial(Block, linear), WIDTH)
        load(model.blocks)
        results = {}
        for step in range(2):
            results[str(step)] = model(clip().repeat(2, 1, 1))
            report()
            between(model.blocks)
        return results

    with ThreadPoolExecutor(1) as worker:
        return worker.submit(work).result()


def lora():
    return torch.randn(WIDTH, 4).cuda() @ torch.randn(4, WIDTH).cuda() / WIDTH


def lora_between_calls():
    def patch(blocks):
        blocks[0].inner.weight.add_(lora())

    note("allocator", torch.cuda.get_allocator_backend())
    return serve(lambda x, layer: layer(x), between=patch)


def float8_with_lora_at_each_use():
    def linear(x, layer):
        return F.linear(x, layer.weight.to(x.dtype).add_(lora()))

    return serve(linear, load=lambda blocks: blocks.to(FLOAT8))


def float8_products():
    one = torch.ones((), device="cuda")

    def linear(x, layer):
        rows = x.reshape(-1, WIDTH)
        rows = torch.clamp(rows, -1, 1, out=rows).to(FLOAT8)
        y = torch._scaled_mm(rows, layer.weight.t(), one, one, out_dtype=x.dtype)
        return y.reshape(x.shape)

    return serve(linear, load=lambda blocks: blocks.to(FLOAT8))


def through(buffer, weight):
    """Loads each weight on another stream into the `buffer`, which `weight` shows."""
    stream = torch.cuda.Stream()

    def linear(x, layer):
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            buffer.copy_(layer.weight, non_blocking=True)
        torch.cuda.current_stream().wait_stream(stream)
        return F.linear(x, weight)

    return serve(linear, load=lambda blocks: blocks.cpu())


def offloaded():
    buffer = torch.empty(WIDTH, WIDTH, device="cuda")
    return through(buffer, buffer.view_as(buffer))


def in_foreign_memory():
    """PyTorch sees no write to the weight's storage, as with pages that a library maps."""
    buffer = torch.empty(WIDTH, WIDTH, device="cuda")
    return through(buffer, torch.from_dlpack(buffer))


def kernels_with_a_disabled_backend():
    import comfy_kitchen

    comfy_kitchen.registry.disabled.add("broken")
    table = torch.randn(1, common.TOKENS, 1, WIDTH // 8, 2, 2).cuda() / 2
    scale, shift = torch.randn(2, 2, 1, WIDTH).cuda() / 4

    def linear(x, layer):
        heads = layer(comfy_kitchen.adaln(x, scale, shift, 1e-6)).unflatten(-1, (4, -1))
        return comfy_kitchen.apply_rope1(heads, table).flatten(2)

    return serve(linear)


# Step caches, for mock GPUs without values

STEPS = 4


def cached(name, **options):
    """Runs 2 layers of Wan 14B on 81 frames of 720p, and notes the class of each computed step."""
    import diffusers

    with torch.device("cuda"):
        model = diffusers.WanTransformer3DModel(num_layers=2).eval().bfloat16()
        text = torch.zeros(1, 512, 4096).bfloat16()
    scheduler = diffusers.FlowMatchEulerDiscreteScheduler(shift=3.0)
    pipeline = diffusers.WanPipeline(None, None, None, scheduler, model)
    pipeline.set_progress_bar_config(disable=True)
    last = model.blocks[-1].attn1.to_q
    last.register_forward_hook(lambda *args: note("computed", type(args[-1]).__name__))
    model.enable_cache(getattr(diffusers.hooks, f"{name}Config")(**options))

    gc.collect()  # The hooks of the latest case hold its model in a cycle.
    torch.cuda.reset_peak_memory_stats()
    pipeline(
        prompt_embeds=text,
        negative_prompt_embeds=text,
        height=720,
        width=1280,
        num_inference_steps=STEPS,
        output_type="latent",
    )
    return {"peak": torch.tensor(torch.cuda.max_memory_allocated())}


def mag_cache():
    return cached("MagCache", num_inference_steps=STEPS, max_skip_steps=1, mag_ratios=[1] * STEPS)


def first_block():
    return cached("FirstBlockCache", threshold=0.2)


def taylor_seer():
    layers = [r"blocks\.\d+\.attn1"]
    return cached(
        "TaylorSeerCache", cache_interval=2, disable_cache_before_step=2, cache_identifiers=layers
    )


def pyramid():
    return cached(
        "PyramidAttentionBroadcast",
        spatial_attention_block_skip_range=2,
        spatial_attention_timestep_skip_range=(0, 1000),
    )


def faster_cache():
    return cached(
        "FasterCache", spatial_attention_timestep_skip_range=(0, 901), is_guidance_distilled=True
    )


if __name__ == "__main__":
    common.main(globals())
