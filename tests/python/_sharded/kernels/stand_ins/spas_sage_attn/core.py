import torch
from video_formula import quantized, require_plain


def _attend(arguments):
    """Each threshold changes how many of the first keys its head sees."""
    require_plain(arguments)
    q, k, v, layout = (arguments[name] for name in ("q", "k", "v", "tensor_layout"))
    heads = q.shape[layout.index("H") + 1]
    keys = k.shape[layout.index("N") + 1]
    share = torch.zeros(heads)
    for name in ("simthreshd1", "cdfthreshd", "topk", "pvthreshd"):
        if arguments.get(name) is not None:
            threshold = torch.as_tensor(arguments[name])
            assert threshold.shape in ((), (heads,))
            share += threshold
    is_seen = torch.arange(keys) <= keys * share.frac()[:, None, None]
    if (blocks := arguments.get("mask_id")) is not None:
        assert blocks.shape[:2] == (len(q), heads) and blocks.is_contiguous()
        is_seen = is_seen & blocks.repeat_interleave(128, 2).repeat_interleave(64, 3)
    out, _ = quantized(q, k, v, layout, is_seen=is_seen, scale=arguments["scale"])
    return (out, 1 - is_seen.float().mean().item()) if arguments["return_sparsity"] else out


@torch.compiler.disable
def spas_sage2_attn_meansim_cuda(
    q, k, v, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, smooth_k=True,
    simthreshd1=0.6, cdfthreshd=0.98, pvthreshd=50, attention_sink=False, tensor_layout="HND",
    output_dtype=torch.float16, return_sparsity=False,
):  # fmt: skip
    return _attend(locals())


@torch.compiler.disable
def spas_sage2_attn_meansim_topk_cuda(
    q, k, v, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, smooth_k=True,
    simthreshd1=-0.1, cdfthreshd=None, topk=0.5, pvthreshd=50, attention_sink=False,
    tensor_layout="HND", output_dtype=torch.float16, return_sparsity=False,
):  # fmt: skip
    return _attend(locals())


@torch.compiler.disable
def block_sparse_sage2_attn_cuda(
    q, k, v, mask_id=None, dropout_p=0.0, scale=None, smooth_k=True, pvthreshd=50,
    attention_sink=False, tensor_layout="HND", output_dtype=torch.float16, return_sparsity=False,
):  # fmt: skip
    return _attend(locals())
