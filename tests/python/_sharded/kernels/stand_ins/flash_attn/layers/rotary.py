"""A stand-in for FlashAttention 2.8.4's rotary embedding, whose writes autograd does not see."""

import torch


def _rotate(x, cos, sin, interleaved, offsets, bounds=None):
    """Works in place."""
    assert x.numel() and x.data_ptr()
    assert x.ndim == (4 if bounds is None else 3)
    half = cos.shape[1]
    sequences = x if bounds is None else x.split(bounds.diff().tolist())
    for sample, rows in enumerate(sequences):
        start = offsets if isinstance(offsets, int) else int(offsets[sample])
        c, s = (table.narrow(0, start, len(rows))[:, None] for table in (cos, sin))
        rotated = rows[..., : 2 * half]
        a, b = (rotated[..., ::2], rotated[..., 1::2]) if interleaved else rotated.chunk(2, -1)
        a[:], b[:] = a * c - b * s, a * s + b * c


class _Rotation(torch.autograd.Function):
    @staticmethod
    def backward(ctx, grad):
        grad = grad.clone()
        ctx.rotate(grad, -1)
        return grad, *[None] * (len(ctx.needs_input_grad) - 1)


def _run(ctx, x, rotate):
    ctx.rotate = rotate
    rotate(x.data, 1)
    return x


class ApplyRotaryEmb(_Rotation):
    @staticmethod
    def forward(
        ctx, x, cos, sin, interleaved=False, inplace=False, seqlen_offsets=0, cu_seqlens=None,
        max_seqlen=None,
    ):  # fmt: skip
        def rotate(y, sign):
            _rotate(y, cos, sign * sin, interleaved, seqlen_offsets, cu_seqlens)

        return _run(ctx, x if inplace else x.clone(), rotate)


class ApplyRotaryEmbQKV_(_Rotation):
    @staticmethod
    def forward(
        ctx, qkv, cos, sin, cos_k=None, sin_k=None, interleaved=False, seqlen_offsets=0,
        num_heads_q=None,
    ):  # fmt: skip
        if cos_k is None:
            cos_k, sin_k = cos, sin

        def rotate(y, sign):
            if y.ndim == 5:
                q, k, _ = y.unbind(2)
            else:
                q = y[:, :, :num_heads_q]
                k, _ = y[:, :, num_heads_q:].chunk(2, 2)
            _rotate(q, cos, sign * sin, interleaved, seqlen_offsets)
            _rotate(k, cos_k, sign * sin_k, interleaved, seqlen_offsets)

        return _run(ctx, qkv, rotate)


class ApplyRotaryEmbKV_(_Rotation):
    @staticmethod
    def forward(ctx, kv, cos, sin, interleaved=False, seqlen_offsets=0):
        def rotate(y, sign):
            _rotate(y[:, :, 0], cos, sign * sin, interleaved, seqlen_offsets)

        return _run(ctx, kv, rotate)


def apply_rotary_emb(
    x, cos, sin, interleaved=False, inplace=False, seqlen_offsets=0, cu_seqlens=None,
    max_seqlen=None,
):  # fmt: skip
    return ApplyRotaryEmb.apply(*locals().values())


def apply_rotary_emb_qkv_(
    qkv, cos, sin, cos_k=None, sin_k=None, interleaved=False, seqlen_offsets=0, num_heads_q=None
):
    return ApplyRotaryEmbQKV_.apply(*locals().values())


def apply_rotary_emb_kv_(kv, cos, sin, interleaved=False, seqlen_offsets=0):
    return ApplyRotaryEmbKV_.apply(*locals().values())
