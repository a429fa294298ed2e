"""The models and their batches, each as a script has them and under a plain Ulysses."""

import dataclasses
import functools
import math

import diffusers
import torch
import transformers
from diffusers.models.transformers import transformer_hunyuan_video, transformer_wan
from torch.nn.attention.varlen import varlen_attn
from torch.nn.functional import scaled_dot_product_attention

from dry_run import ulysses

DTYPE = torch.bfloat16


def zeros(*shape):
    return torch.zeros(shape, dtype=DTYPE, device="cuda")


@dataclasses.dataclass
class Llama:
    """Llama 3.1 8B. A batch is a list of rows, each with the lengths of its documents."""

    layers: int = 32
    heads: int = 32
    kv_heads: int = 8
    mlp_width: int = 14336
    vocabulary: int = 128256

    def build(self, layers):
        config = transformers.LlamaConfig(
            vocab_size=self.vocabulary,
            hidden_size=128 * self.heads,
            intermediate_size=self.mlp_width,
            num_hidden_layers=layers,
            num_attention_heads=self.heads,
            num_key_value_heads=self.kv_heads,
            max_position_embeddings=131072,
            use_cache=False,
        )
        model = transformers.LlamaForCausalLM(config)
        return model, model.model.layers

    @staticmethod
    def enable_checkpoints(model, offload=False):
        model.activation_checkpointing_enable(offload=offload)

    @staticmethod
    def longest_batch(tokens):
        """Returns one sample of at most so many tokens, and its tokens."""
        return [[tokens]], tokens

    def script(self, model, rows):
        """Returns the function that computes the loss."""
        tokens = torch.tensor([sum(row) for row in rows])
        is_token = torch.arange(max(tokens)) < tokens[:, None]
        ids = is_token.long()
        inputs = {"input_ids": ids, "labels": ids.masked_fill(~is_token, -100)}
        if not is_token.all():
            inputs["attention_mask"] = is_token.long()
        if len(rows[0]) > 1:
            inputs["position_ids"] = _positions(rows)
        inputs = {name: x.cuda() for name, x in inputs.items()}
        return lambda: model(**inputs).loss

    def with_ulysses(self, model):
        """Changes the model, and returns what stands for `script`."""

        def attention(module, q, k, v, mask, kernel, **_):
            return ulysses.attention(kernel, *(x[0].transpose(0, 1) for x in (q, k, v)))[None], None

        def script(model, rows):
            (lengths,) = rows
            positions = ulysses.shard(_positions(rows)).cuda()
            ids = torch.ones_like(positions)
            inputs = {"position_ids": positions, "labels": ids, "shift_labels": ids}
            kernel = _causal_kernel(lengths)
            return lambda: model(ids, **inputs, kernel=kernel).loss

        transformers.AttentionInterface.register("ulysses", attention)
        model.set_attn_implementation("ulysses")
        return script


def _positions(rows):
    return torch.stack([torch.cat([*map(torch.arange, row)]) for row in rows])


def _causal_kernel(lengths):
    if len(lengths) == 1:
        return functools.partial(_dense, is_causal=True, enable_gqa=True)
    ends = torch.tensor([0, *lengths]).cumsum(0).int().cuda()
    sizes = ends, ends, max(lengths), max(lengths)
    return lambda q, k, v: varlen_attn(q, k, v, *sizes, window_size=(-1, 0), enable_gqa=True)


@dataclasses.dataclass
class Wan:
    """Wan 2.1 14B, at 720p. A batch is the number of latent frames of one clip."""

    frame: tuple[int, int] = (45, 80)  # in patches
    layers: int = 40
    heads: int = 40
    mlp_width: int = 13824

    def build(self, layers):
        model = diffusers.WanTransformer3DModel(
            num_attention_heads=self.heads,
            ffn_dim=self.mlp_width,
            num_layers=layers,
            rope_max_seq_len=2048,  # frames
        )
        return model, model.blocks

    @staticmethod
    def enable_checkpoints(model, offload=False):
        model.enable_gradient_checkpointing(_checkpoint_on_host if offload else None)

    def longest_batch(self, tokens):
        frames = max(tokens // math.prod(self.frame), 1)
        return frames, frames * math.prod(self.frame)

    def script(self, model, frames):
        height, width = self.frame
        clip = zeros(1, 16, frames, 2 * height, 2 * width)
        inputs = clip, torch.tensor([500]).cuda(), zeros(1, 512, 4096)
        return lambda: (model(*inputs).sample.float() - clip).square().mean()

    def with_ulysses(self, model):
        """As in diffusers, every rank embeds the whole clip and gathers the whole output."""
        original = transformer_wan.dispatch_attention_fn

        def attention(q, k, v, **_):
            return ulysses.attention(_dense, q[0], k[0], v[0])[None]

        def selecting(function):
            return lambda *_: setattr(transformer_wan, "dispatch_attention_fn", function)

        for block in model.blocks:
            block.attn1.register_forward_pre_hook(selecting(attention))
            block.attn2.register_forward_pre_hook(selecting(original))  # All ranks have the text.
        model.rope.register_forward_hook(lambda _, __, out: tuple(map(ulysses.shard, out)))
        model.blocks[0].register_forward_pre_hook(lambda _, x: (ulysses.shard(x[0]), *x[1:]))
        model.proj_out.register_forward_hook(lambda _, __, out: ulysses.Gather.apply(out))
        return self.script


@dataclasses.dataclass
class HunyuanVideo:
    """13B at 720p, with a padded prompt. A layer is a dual- and two single-stream blocks.

    A batch is the number of latent frames of one clip.
    """

    layers: int = 20
    mlp_width: int = 12288
    prompt: int = 256  # tokens, with its padding

    def build(self, layers):
        model = diffusers.HunyuanVideoTransformer3DModel(
            num_layers=layers, num_single_layers=2 * layers
        )
        return model, [*model.transformer_blocks, *model.single_transformer_blocks]

    @staticmethod
    def enable_checkpoints(model):
        model.enable_gradient_checkpointing()

    @staticmethod
    def longest_batch(tokens):
        return Wan().longest_batch(tokens)  # which has frames of the same size

    def script(self, model, frames):
        clip = zeros(1, 16, frames, 90, 160)
        mask = (torch.arange(self.prompt) < 100)[None].cuda()
        inputs = clip, zeros(1), zeros(1, self.prompt, 4096), mask, zeros(1, 768), zeros(1)
        return lambda: (model(*inputs).sample.float() - clip).square().mean()

    def with_ulysses(self, model):
        """The clip is split. Every rank has the whole prompt, which follows it in attention."""

        def with_shard_of_prompt(x):
            return torch.cat([x[:, : -self.prompt], ulysses.shard(x[:, -self.prompt :])], 1)[0]

        def attention(q, k, v, **_):
            out = ulysses.attention(_dense, *map(with_shard_of_prompt, (q, k, v)))[None]
            clip, prompt = out.flatten(2).tensor_split([q.shape[1] - self.prompt], 1)
            return torch.cat([clip, ulysses.Gather.apply(prompt)], 1).view(q.shape)

        transformer_hunyuan_video.dispatch_attention_fn = attention
        model.rope.register_forward_hook(
            lambda _, __, out: [ulysses.shard(x[None])[0] for x in out]
        )
        model.x_embedder.register_forward_hook(lambda _, __, out: ulysses.shard(out))
        model.proj_out.register_forward_hook(lambda _, __, out: ulysses.Gather.apply(out))
        return self.script


def _checkpoint_on_host(layer, *args):
    with torch.autograd.graph.save_on_cpu(pin_memory=True):
        return torch.utils.checkpoint.checkpoint(layer, *args, use_reentrant=False)


def _dense(q, k, v, **options):
    by_head = (x.transpose(0, 1)[None] for x in (q, k, v))
    return scaled_dot_product_attention(*by_head, **options)[0].transpose(0, 1)
