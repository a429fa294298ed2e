"""The arithmetic of the simulated attention kernels, on one sequence: [rows, heads, dim]."""

import dataclasses
import math

import torch


@dataclasses.dataclass
class Segment:
    """Query i of `queries` sees key j of `keys` if low <= j - i <= high. Both index a tensor."""

    queries: slice | int | tuple
    keys: slice | int | tuple
    low: float = -math.inf
    high: float = math.inf
    bias: torch.Tensor | None = None


class Attention:
    """One call of a kernel. The same seed gives the same dropout masks, segment after segment."""

    def __init__(self, q, k, v, scale, dropout, seed):
        self.q, self.k, self.v = q, k, v
        self.scale = q.shape[-1] ** -0.5 if scale is None else scale
        self.dropout = dropout
        self.generator = torch.Generator().manual_seed(int(seed) if dropout else 0)

    def forward(self, segments, out):
        """Fills `out`. Returns each segment's log-sum-exp, [heads, rows], -inf without keys."""
        lses = []
        for segment in segments:
            q, k, v = self._inputs(segment)
            logits = self._logits(q, k, segment)
            lses.append(logits.logsumexp(2))
            weights = _weights(logits, lses[-1]) * self._kept(logits)
            out[segment.queries] = torch.einsum("hqk,khd->qhd", weights, v)
        return lses

    def backward(self, segments, lses, out, grad):
        """The gradients of Q, K and V, and a list with those of each segment's logits."""
        dq, dk, dv = (torch.empty_like(x).fill_(math.nan) for x in (self.q, self.k, self.v))
        of_logits = []
        for segment, lse in zip(segments, lses, strict=True):
            q, k, v = self._inputs(segment)
            own = grad[segment.queries].float()
            weights = _weights(self._logits(q, k, segment), lse)
            kept = self._kept(weights)
            delta = (own * out[segment.queries].float()).sum(2).t()[..., None]
            of_logits.append(weights * (torch.einsum("qhd,khd->hqk", own, v) * kept - delta))
            scores = of_logits[-1] * self.scale
            dq[segment.queries] = torch.einsum("hqk,khd->qhd", scores, k)
            dk[segment.keys] = _sum_groups(torch.einsum("hqk,qhd->khd", scores, q), dk)
            dv[segment.keys] = _sum_groups(torch.einsum("hqk,qhd->khd", weights * kept, own), dv)
        return dq, dk, dv, of_logits

    def _inputs(self, segment):
        q, k, v = self.q[segment.queries], self.k[segment.keys], self.v[segment.keys]
        k, v = (x.repeat_interleave(q.shape[1] // x.shape[1], 1) for x in (k, v))
        return q.float(), k.float(), v.float()

    def _logits(self, q, k, segment):
        logits = torch.einsum("qhd,khd->hqk", q, k) * self.scale
        if segment.bias is not None:
            logits = logits + segment.bias
        offset = torch.arange(len(k), device="cpu") - torch.arange(len(q), device="cpu")[:, None]
        return logits.masked_fill((offset < segment.low) | (offset > segment.high), -math.inf)

    def _kept(self, like):
        if not self.dropout:
            return 1
        draws = torch.rand(like.shape, generator=self.generator, device="cpu")
        return (draws >= self.dropout) / (1 - self.dropout)


def _weights(logits, lse):
    return (logits - lse[..., None]).exp().masked_fill(logits == -math.inf, 0)


def _sum_groups(x, like):
    return x.unflatten(1, (like.shape[-2], -1)).sum(2)
