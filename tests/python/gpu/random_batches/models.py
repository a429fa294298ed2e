"""Models of one layer at real widths, and their losses for the batches of drawing.py."""

import functools

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils import checkpoint
from transformers import AutoConfig, AutoModelForCausalLM

from gpu.random_batches.drawing import Clips, Pack, Sequences
from seqsync.torch import Mask

HIDDEN = 4096
VOCABULARY = 1024  # that of Llama 3 would only add chunks of logits
CHANNELS = 16
PATCH = 1, 2, 2


def build(options):
    """Returns a model on the GPU. Its weights are zeros, whose gradients the mock need not add."""
    dtype = torch.float32 if options.dtype == "autocast" else getattr(torch, options.dtype)
    with torch.device("cuda"):
        builders = {"explicit": ExplicitLayer, "cross": VideoModel, "joint": VideoModel}
        model = builders.get(options.kind, _decoder)(options)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model.to(dtype).train()


def loss_of(model, batch):
    if isinstance(batch, Sequences):
        return model(batch)
    if isinstance(batch, Clips):
        return _video_loss(model, batch)
    return model(**_packed(batch) if isinstance(batch, Pack) else _padded(batch)).loss


def _checkpoint_options(kind):
    options = {"use_reentrant": kind == "reentrant"}
    if kind == "selective":
        aten = torch.ops.aten
        kernels = "cudnn", "flash", "efficient"
        saved = [getattr(aten, f"_scaled_dot_product_{x}_attention").default for x in kernels]
        contexts = checkpoint.create_selective_checkpoint_contexts
        options["context_fn"] = functools.partial(contexts, saved)
    return options


class ExplicitLayer(nn.Module):
    """Attention in the explicit API. Its `context` is set from outside."""

    def __init__(self, options):
        super().__init__()
        queries, keys, self.width = options.heads
        self.heads = queries, keys, keys
        self.qkv = nn.Linear(HIDDEN, sum(self.heads) * self.width, bias=False)
        self.context = None

    def operands(self, rows):
        qkv = self.qkv(self.qkv.weight.new_zeros(rows, HIDDEN))
        return qkv.unflatten(1, (-1, self.width)).split(self.heads, 1)

    def forward(self, batch):
        name, *arguments = batch.mask
        mask = getattr(Mask, name)(*arguments)
        with self.context.step(batch.lengths, mask, context_lengths=batch.context_lengths) as step:
            out = step.attention(*self.operands(len(step.indices)))
            if batch.context_lengths:
                _, k, v = self.operands(sum(batch.context_lengths))
                out = step.cross_attention(out, k, v)
            return step.sum(out)


# Text


def _decoder(options):
    """Mistral is Llama with a sliding window."""
    window = {"sliding_window": options.window} if options.window else {}
    config = AutoConfig.for_model(
        "mistral" if window else "llama",
        vocab_size=VOCABULARY,
        hidden_size=options.heads.queries * -(-HIDDEN // options.heads.queries),
        intermediate_size=14336,
        num_hidden_layers=1,
        num_attention_heads=options.heads.queries,
        num_key_value_heads=options.heads.keys,
        head_dim=options.heads.width,
        attention_dropout=options.dropout,
        use_cache=False,
        **window,
    )
    model = AutoModelForCausalLM.from_config(config)
    if options.checkpoints != "none":
        model.gradient_checkpointing_enable(_checkpoint_options(options.checkpoints))
    return model


def _packed(batch):
    lengths = torch.tensor(batch.lengths)
    starts = (lengths.cumsum(0) - lengths).repeat_interleave(lengths)
    positions = (torch.arange(len(starts)) - starts)[None].cuda()
    ids = torch.ones_like(positions)
    return {"input_ids": ids, "labels": ids, "position_ids": positions}


def _is_real(lengths, tokens):
    return torch.arange(tokens) < torch.tensor(lengths)[:, None]


def _padded(batch):
    mask = _is_real(batch.lengths, batch.tokens)
    ids = (mask.flip(1) if batch.side == "left" else mask).long().cuda()
    return {"input_ids": ids, "labels": ids.where(ids > 0, -100), "attention_mask": ids}


# Video. These stand for diffusers' models, whose import would take longer than a test.


class Attention(nn.Module):
    def __init__(self, options):
        super().__init__()
        self.heads = queries, keys, width = options.heads
        self.dropout = options.dropout
        self.q = nn.Linear(HIDDEN, queries * width)
        self.k = nn.Linear(HIDDEN, keys * width)
        self.v = nn.Linear(HIDDEN, keys * width)
        self.out = nn.Linear(queries * width, HIDDEN)

    def forward(self, x, context, is_real=None):
        operands = self.q(x), self.k(context), self.v(context)
        q, k, v = (y.unflatten(2, (-1, self.heads.width)).transpose(1, 2) for y in operands)
        if (group := self.heads.queries // self.heads.keys) > 1:
            k, v = (y.repeat_interleave(group, 1) for y in (k, v))
        mask = None if is_real is None else is_real[:, None, None]
        out = F.scaled_dot_product_attention(q, k, v, mask, self.dropout)
        return self.out(out.transpose(1, 2).flatten(2))


class CrossBlock(nn.Module):
    """As in Wan and LTX-Video."""

    def __init__(self, options):
        super().__init__()
        self.norm = nn.LayerNorm(HIDDEN)
        self.own = Attention(options)
        self.cross = Attention(options)

    def forward(self, x, text, is_word):
        normalized = self.norm(x)
        x = x + self.own(normalized, normalized)
        return x + self.cross(x, text, is_word)


class JointBlock(nn.Module):
    """As in CogVideoX and HunyuanVideo."""

    def __init__(self, options):
        super().__init__()
        self.norm = nn.LayerNorm(HIDDEN)
        self.joint = Attention(options)

    def forward(self, x, text, is_word):
        both = self.norm(torch.cat([x, text], 1))
        is_real = None if is_word is None else F.pad(is_word, (x.shape[1], 0), value=True)
        return x + self.joint(both, both, is_real)[:, : x.shape[1]]


class VideoModel(nn.Module):
    def __init__(self, options):
        super().__init__()
        self.checkpoints = options.checkpoints
        self.patches = nn.Conv3d(CHANNELS, HIDDEN, PATCH, PATCH)
        self.words = nn.Linear(HIDDEN, HIDDEN)
        self.blocks = nn.ModuleList(
            [(CrossBlock if options.kind == "cross" else JointBlock)(options)]
        )
        self.head = nn.Linear(HIDDEN, 16 * CHANNELS)

    def forward(self, clips, text, is_word):
        x = self.patches(clips).flatten(2).transpose(1, 2)
        text = self.words(text)
        for block in self.blocks:
            if self.checkpoints == "none":
                x = block(x, text, is_word)
            else:
                options = _checkpoint_options(self.checkpoints)
                x = checkpoint.checkpoint(block, x, text, is_word, **options)
        return self.head(x)


def _video_loss(model, batch):
    samples = len(batch.words)
    sizes = [count * size for count, size in zip(batch.grid, PATCH, strict=True)]
    clips = next(model.parameters()).new_zeros(samples, CHANNELS, *sizes)
    text = clips.new_zeros(samples, batch.padded_words, HIDDEN)
    is_word = _is_real(batch.words, batch.padded_words)
    return model(clips, text, None if is_word.all() else is_word.cuda()).float().square().mean()
