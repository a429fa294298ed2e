"""What the stand-ins for the kernels of video models compute, on [samples, heads, tokens, dim]."""

import collections
import math

import torch

HEADS = collections.deque(maxlen=1000)  # samples times heads, in each forward pass


def require_plain(arguments):
    """An extension needs memory, which a sharded tensor lacks. It gets the caller's `locals()`."""
    for name, x in arguments.items():
        if torch.is_tensor(x):
            assert type(x) in (torch.Tensor, torch.nn.Parameter), f"{name} is sharded"
            assert torch.compiler.is_compiling() or x.numel(), f"{name} is empty"


def attend(q, k, v, is_seen=None, scale=None, is_causal=False):
    """Returns the output and the log-sum-exp."""
    if not torch.compiler.is_compiling():
        HEADS.append(q.shape[0] * q.shape[1])
    k, v = (x.repeat_interleave(q.shape[1] // x.shape[1], 1) for x in (k, v))
    scores = q @ k.mT * (scale or q.shape[3] ** -0.5)
    if is_causal:
        is_seen = torch.ones_like(scores[0, 0], dtype=torch.bool).tril()
    if is_seen is not None:
        scores = scores.masked_fill(~is_seen, -math.inf)
    return scores.softmax(3) @ v, scores.logsumexp(3)


def block_sparse(q, k, v, block_map, sizes, block=64):
    block_map = block_map if block_map.ndim == 4 else block_map[None]
    assert block_map.shape == (*q.shape[:2], q.shape[2] // block, len(sizes))
    is_token = (torch.arange(block) < sizes[:, None]).flatten()
    is_seen = block_map.repeat_interleave(block, 2).repeat_interleave(block, 3)
    return attend(q, k, v, is_seen & is_token)


def video_sparse(q, k, v, sizes, q_sizes, topk, block_size, gate):
    """Attention between the means of blocks selects the blocks for the sparse attention."""
    block = math.prod(block_size)

    def means(x, counts):
        return x.unflatten(2, (-1, block)).sum(3) / counts[:, None]

    weights = (means(q, q_sizes) @ means(k, sizes).mT).softmax(3)
    coarse = (weights @ means(v, sizes)).repeat_interleave(block, 2)
    block_map = weights >= weights.topk(topk).values[..., -1:]
    fine, _ = block_sparse(q, k, v, block_map, sizes, block)
    return fine + (coarse if gate is None else coarse * gate)


def sliding_tile(q, k, v, windows):
    """The video has 3 x 6 x 10 tiles, each of one token."""
    assert len(windows) == q.shape[1]
    tiles = torch.cartesian_prod(*map(torch.arange, (3, 6, 10)))
    distances = (tiles[:, None] - tiles).abs()
    is_seen = [(distances <= torch.tensor(window) // 2).all(2) for window in windows]
    return attend(q, k, v, torch.stack(is_seen))[0]


def quantized(q, k, v, layout="HND", **options):
    """Rounds the keys coarsely, with a scale that depends on all tokens of a head."""
    if layout == "NHD":
        q, k, v = (x.transpose(1, 2) for x in (q, k, v))
    step = k.abs().amax((2, 3), keepdim=True) / 7
    out, lse = attend(q, (k / step).round() * step, v, **options)
    return out.transpose(1, 2).contiguous() if layout == "NHD" else out, lse
