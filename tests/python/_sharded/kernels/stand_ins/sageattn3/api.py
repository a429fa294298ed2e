from video_formula import quantized, require_plain


def sageattn3_blackwell(q, k, v, attn_mask=None, is_causal=False, per_block_mean=True, **kwargs):
    """Like the library, it centers the caller's keys."""
    require_plain(locals())
    k.sub_(k.mean(2, keepdim=True))
    return quantized(q, k, v, is_causal=is_causal)[0]
