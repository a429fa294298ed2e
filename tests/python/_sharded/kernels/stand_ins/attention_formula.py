"""What the stand-ins for attention kernels compute. Unlike the kernels, they accept float32."""

import collections
import inspect
import itertools
import math

import torch

QUERIES = collections.deque(maxlen=1000)  # the shape of the queries in each forward pass


class Kernel(torch.autograd.Function):
    """Its forward method passes `locals()` to `run`.

    As in a fused kernel, the backward pass gets the weights from the saved log-sum-exp and output.
    """

    @staticmethod
    def backward(ctx, grad, *_):
        *operands, out, lse = ctx.saved_tensors
        saved = dict(zip(ctx.tensor_names, operands, strict=True))
        needs_grad = dict(zip(ctx.names, ctx.needs_input_grad, strict=False))
        tensors = {name: x.detach().requires_grad_(needs_grad[name]) for name, x in saved.items()}
        wanted = [x for x in tensors.values() if x.requires_grad]
        with torch.enable_grad():
            out, _ = attention(**ctx.options, **tensors, results=(out.detach(), lse.detach()))
        grads = iter(torch.autograd.grad(out, wanted, grad))
        return tuple(next(grads) if needed else None for needed in needs_grad.values())


def call(function, arguments):
    """Passes the `locals()` of a public function to its autograd function, by position."""
    arguments = dict(arguments, is_grad_enabled=torch.is_grad_enabled())
    arguments["return_softmax"] = arguments.get("return_attn_probs")
    _, *names = inspect.signature(function.forward).parameters
    return function.apply(*(arguments[name] for name in names))


def run(arguments):
    """Returns the output and the log-sum-exp."""
    arguments = dict(arguments)
    ctx = arguments.pop("ctx")
    tensors = {name: x for name, x in arguments.items() if torch.is_tensor(x) and x.ndim}
    for name, x in tensors.items():
        assert x.numel() and x.data_ptr(), f"{name} is empty"
    ctx.names = list(arguments)
    ctx.tensor_names = list(tensors)
    ctx.options = {name: x for name, x in arguments.items() if name not in tensors}
    if arguments.get("dropout_p"):
        ctx.options["seed"] = int(torch.randint(1 << 62, ()))
    out, lse = attention(**ctx.options, **tensors)
    QUERIES.append(out.shape)
    ctx.save_for_backward(*tensors.values(), out, lse)
    return out, lse


def attention(q=None, k=None, v=None, qkv=None, kv=None, seed=0, results=None, **options):
    """With the saved `results`, only the derivative of the output means anything."""
    if qkv is not None and (heads := options.get("num_heads_q")):
        q = qkv[:, :, :heads]
        k, v = qkv[:, :, heads:].chunk(2, 2)
    elif qkv is not None:
        q, k, v = qkv.unbind(-3)
    elif kv is not None:
        k, v = kv.unbind(-3)
    assert q.dtype == k.dtype == v.dtype
    assert q.shape[-2] % k.shape[-2] == 0 and k.shape[:-1] == v.shape[:-1]
    options = {name: x for name, x in options.items() if x is not None}
    options["generator"] = torch.Generator().manual_seed(seed)

    is_varlen = q.ndim == 3
    saved = itertools.repeat(None)
    if results:
        sides = results[0], results[1].mT
        saved = zip(*(_documents(x, options, "q") if is_varlen else x for x in sides), strict=True)
    if is_varlen:
        q = _documents(q, options, "q")
        k = _documents(k, options, "k")
        v = _documents(v, options, "k")
    sequences = enumerate(zip(q, k, v, saved, strict=False))
    with torch.device(q[0].device):
        outs, sums = zip(*(_sequence(i, *each, options) for i, each in sequences), strict=True)
    if is_varlen:
        return torch.cat(outs), torch.cat(sums, 1)
    return torch.stack(outs), torch.stack(sums)


def _documents(x, options, side):
    bounds = options.get(f"cu_seqlens_{side}", options.get("cu_seqlens"))
    longest = options.get(f"max_seqlen_{side}", options.get("max_seqlen", len(x)))
    assert bounds.dtype == torch.int32 and bounds.is_contiguous()
    assert bounds[-1] == len(x) and bounds.diff().max() <= longest
    return [x[start:end] for start, end in itertools.pairwise(bounds.tolist())]


def _sequence(sample, q, k, v, saved, options):
    """On [tokens, heads, head_dim]."""
    heads = q.shape[1]
    used = options["seqused_k"][sample] if "seqused_k" in options else len(k)
    k, v = (x[:used].float().repeat_interleave(heads // x.shape[1], 1) for x in (k, v))
    scale = options.get("softmax_scale", q.shape[2] ** -0.5)
    scores = torch.einsum("qhd,khd->hqk", q.float(), k) * scale
    if cap := options.get("softcap"):
        scores = cap * (scores / cap).tanh()

    key = torch.arange(len(k))
    query = torch.arange(len(q))[:, None] + len(k) - len(q)  # the last query is at the last key
    if "alibi_slopes" in options:
        slopes = options["alibi_slopes"]
        slopes = slopes[sample] if slopes.ndim == 2 else slopes
        scores = scores - slopes.view(heads, 1, 1) * (query - key).abs()
    if "bias" in options:
        scores = scores + options["bias"][sample]
    scores = scores.masked_fill(_hidden(query, key, options), -math.inf)

    sinks = options.get("learnable_sink", options.get("s_aux", torch.full((heads,), -1e30)))
    scores = torch.cat([scores, sinks.view(heads, 1, 1).expand(-1, len(q), 1)], 2)
    with_sinks = scores.softmax(2) if saved is None else (scores - saved[1].T[..., None]).exp()
    weights = with_sinks[..., :-1]
    if p := options.get("dropout_p"):
        is_kept = torch.rand(weights.shape, generator=options["generator"], device="cpu") >= p
        weights = weights * is_kept.to(weights) / (1 - p)
    out = torch.einsum("hqk,khd->qhd", weights, v)
    if saved is not None:
        out = out - with_sinks.sum(2).T[..., None] * saved[0]
    return out.to(q.dtype).contiguous(), scores.logsumexp(2)


def _hidden(query, key, options):
    window = options.get("window_size", (-1, -1))
    left, right = (math.inf if side in (None, -1) else side for side in window)
    if options.get("causal"):
        right = 0
    hidden = (key < query - left) | (key > query + right)
    if chunk := options.get("attention_chunk"):
        hidden |= key // chunk != query // chunk
    return hidden
