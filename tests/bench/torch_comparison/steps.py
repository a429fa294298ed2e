"""The forward and backward pass of each contender, for a Llama and for a Wan.

Each function takes the model and returns a function of the samples, which all ranks get whole.
"""

import contextlib
import itertools

import torch
import torch.distributed as dist
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch_comparison import batches

VOCABULARY, IGNORE, TEXT_TOKENS = 1024, -100, 32


def _ulysses(local):
    """DeepSpeed's all-to-all around `local`, on [samples, tokens, heads, head_dim]."""
    import deepspeed.comm
    from deepspeed.comm.torch import TorchBackend
    from deepspeed.sequence.layer import DistributedAttention

    deepspeed.comm.comm.cdb = TorchBackend("gloo", None, None)
    attention = DistributedAttention(local, dist.group.WORLD, scatter_idx=2, gather_idx=1)
    return lambda q, k, v: attention(q, k, v, 0)


def _sdpa(*qkv, **options):
    heads_first = (x.transpose(1, 2) for x in qkv)
    return F.scaled_dot_product_attention(*heads_first, **options).transpose(1, 2)


def _own(samples, lengths):
    return [samples[i] for i in batches.deal(lengths, dist.get_world_size())[dist.get_rank()]]


class Llama:
    """A sample is a document."""

    @staticmethod
    def build(layers):
        from transformers import LlamaConfig, LlamaForCausalLM

        sizes = dict(hidden_size=256, intermediate_size=704, num_hidden_layers=layers)
        sizes |= dict(num_attention_heads=4, num_key_value_heads=4, max_position_embeddings=16384)
        return LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, use_cache=False, **sizes))

    @staticmethod
    def sample(tokens, generator):
        return torch.randint(VOCABULARY, (tokens,), generator=generator)

    @staticmethod
    def _packed(documents):
        ids, positions = torch.cat(documents), torch.cat([torch.arange(len(x)) for x in documents])
        labels = ids.masked_fill(positions == 0, IGNORE)
        return {"input_ids": ids[None], "position_ids": positions[None], "labels": labels[None]}

    @staticmethod
    def _targets(documents):
        return sum(len(x) - 1 for x in documents)

    @staticmethod
    def _by_document(model, lengths, around=lambda local: local):
        """PyTorch's fused kernel on each document, so that no peer computes a masked pair."""
        from transformers import AttentionInterface

        def local(*qkv):
            documents = zip(*(x.split(lengths, 1) for x in qkv), strict=True)
            outputs = [_sdpa(*each, is_causal=True) for each in documents]
            return torch.cat(outputs, 1) if len(outputs) > 1 else outputs[0]

        def attention(module, q, k, v, *_, **__):
            return function(*(x.to(v.dtype).transpose(1, 2) for x in (q, k, v))), None

        function = around(local)
        AttentionInterface.register("by_document", attention)
        model.set_attn_implementation("by_document")

    @classmethod
    def one(cls, model):
        def losses(documents):
            for ids in documents:
                yield model(ids[None], labels=ids[None], num_items_in_batch=cls._targets(documents))

        return lambda documents: (outputs.loss for outputs in losses(documents))

    @classmethod
    def seqsync(cls, model):
        return lambda documents: [model(**cls._packed(documents)).loss]

    @classmethod
    def ulysses(cls, model):
        lengths, ddp = [], DistributedDataParallel(model)
        cls._by_document(model, lengths, _ulysses)

        def losses(documents):
            lengths[:], batch = map(len, documents), cls._packed(documents)
            batch["shift_labels"] = F.pad(batch["labels"][:, 1:], (0, 1), value=IGNORE)
            own = {k: x.chunk(dist.get_world_size(), 1)[dist.get_rank()] for k, x in batch.items()}
            targets = cls._targets(documents) / dist.get_world_size()
            return [ddp(**own, num_items_in_batch=targets).loss]

        return losses

    @classmethod
    def ddp(cls, model):
        lengths, ddp = [], DistributedDataParallel(model)
        cls._by_document(model, lengths)

        def losses(documents):
            # A rank without a document takes one token, which has no target.
            own = _own(documents, [*map(len, documents)]) or [documents[0][:1]]
            lengths[:], targets = map(len, own), cls._targets(documents) / dist.get_world_size()
            return [ddp(**cls._packed(own), num_items_in_batch=targets).loss]

        return losses


class Wan:
    """A sample is a clip. A call takes clips of one size, so a step accumulates over the sizes."""

    @staticmethod
    def build(layers):
        from diffusers import WanTransformer3DModel

        sizes = dict(num_attention_heads=4, attention_head_dim=64, ffn_dim=1024, num_layers=layers)
        return WanTransformer3DModel(in_channels=4, out_channels=4, text_dim=64, **sizes)

    @staticmethod
    def sample(tokens, generator):
        shapes = (4, tokens // batches.FRAME_TOKENS, 32, 32), (TEXT_TOKENS, 64)
        return [torch.randn(shape, generator=generator) for shape in shapes]

    @staticmethod
    def _losses(model, clips, divisor):
        def frames(clip):
            return clip[0].shape[1]

        groups = [[*group] for _, group in itertools.groupby(sorted(clips, key=frames), frames)]
        for group in groups:
            waits = group is not groups[-1] and hasattr(model, "no_sync")
            with model.no_sync() if waits else contextlib.nullcontext():
                video, text = map(torch.stack, zip(*group, strict=True))
                out = model(video, torch.full((len(group),), 500), text).sample
                yield (out - video).square().sum() / divisor

    @staticmethod
    def _elements(clips):
        return sum(video.numel() for video, _ in clips)

    @classmethod
    def one(cls, model):
        return lambda clips: cls._losses(model, clips, cls._elements(clips))

    seqsync = one

    @classmethod
    def ulysses(cls, model):
        """Each rank has some rows of every frame, and their rotary embeddings."""
        from diffusers.models.transformers import transformer_wan

        rank, size, rope = dist.get_rank(), dist.get_world_size(), model.rope.forward
        across, ddp = _ulysses(_sdpa), DistributedDataParallel(model)

        def attention(q, k, v, **_):
            return (_sdpa if k.shape[1] == TEXT_TOKENS else across)(q, k, v)

        def own_rope(x):
            tables = rope(x.repeat(1, 1, 1, size, 1))
            return [
                t.unflatten(1, (x.shape[2], size, -1))[:, :, rank].flatten(1, 2) for t in tables
            ]

        def losses(clips):
            own = [(video.chunk(size, 2)[rank], text) for video, text in clips]
            return cls._losses(ddp, own, cls._elements(own))

        transformer_wan.dispatch_attention_fn, model.rope.forward = attention, own_rope
        return losses

    @classmethod
    def ddp(cls, model):
        ddp = DistributedDataParallel(model, forward_sync_buffers=False)

        def losses(clips):
            own = _own(clips, [video.shape[1] * batches.FRAME_TOKENS for video, _ in clips])
            return cls._losses(ddp, own, cls._elements(clips) / dist.get_world_size())

        return losses


class WanOnOwnClip(Wan):
    """A batch has one clip for each rank."""

    @classmethod
    def _of_rank(cls, model, rank):
        return lambda clips: cls.one(model)([clips[rank]])

    @classmethod
    def separate(cls, model):
        import seqsync.torch

        return cls._of_rank(model, seqsync.torch.rank())

    @classmethod
    def ddp(cls, model):
        ddp = DistributedDataParallel(model, forward_sync_buffers=False)
        return cls._of_rank(ddp, dist.get_rank())
