"""The arithmetic of the attention kernels, one sequence at a time: [rows, heads, dim]."""

import dataclasses
import math

import numpy as np
import torch

import mock_gpu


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

    def __init__(self, q, k, v, segments, scale, dropout, seed):
        self.q, self.k, self.v = q, k, v
        self.segments = segments
        self.scale = q.shape[-1] ** -0.5 if scale is None else scale
        self.dropout = dropout
        self.generator = torch.Generator().manual_seed(int(seed) if dropout else 0)
        if mock_gpu.attention_calls is not None:
            mock_gpu.attention_calls.append(self._work())

    def forward(self, out, lses, without_keys):
        """Fills `out`, and each segment's log-sum-exp in `lses`, [heads, rows], unless that is
        None. A row that sees no key has the log-sum-exp `without_keys`."""
        out.fill_(math.nan)
        for number, segment in enumerate(self.segments):
            q, k, v = self._inputs(segment)
            logits = self._logits(q, k, segment)
            lse = logits.logsumexp(2)
            weights = _weights(logits, lse) * self._kept(logits)
            out[segment.queries] = torch.einsum("hqk,khd->qhd", weights, v)
            if lses is not None:
                lses[number].copy_(lse.masked_fill(lse == -math.inf, without_keys))

    def backward(self, out, lses, grad, dq, dk, dv, d_bias=None):
        """Fills the gradients. Rows in no segment are NaN."""
        for x in (dq, dk, dv):
            x.fill_(math.nan)
        for segment, lse in zip(self.segments, lses, strict=True):
            q, k, v = self._inputs(segment)
            own = grad[segment.queries].float()
            weights = _weights(self._logits(q, k, segment), lse)
            kept = self._kept(weights)
            delta = (own * out[segment.queries].float()).sum(2).t()[..., None]
            d_logits = weights * (torch.einsum("qhd,khd->hqk", own, v) * kept - delta)
            scores = d_logits * self.scale
            dq[segment.queries] = torch.einsum("hqk,khd->qhd", scores, k)
            dk[segment.keys] = _sum_groups(torch.einsum("hqk,qhd->khd", scores, q), dk)
            dv[segment.keys] = _sum_groups(torch.einsum("hqk,qhd->khd", weights * kept, own), dv)
            if d_bias is not None:
                d_bias[segment.queries] = d_logits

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

    def _work(self):
        full = masked = 0
        for segment in self.segments:
            rows, columns = len(self.q[segment.queries]), len(self.k[segment.keys])
            first = np.clip(np.arange(rows) + segment.low, 0, columns)
            end = np.clip(np.arange(rows) + segment.high + 1, 0, columns)
            pairs = int((end - first).sum())
            if pairs == rows * columns:
                full += pairs
            else:
                masked += pairs
        of_pair = 2 * self.q.shape[-2] * (self.q.shape[-1] + self.v.shape[-1])
        return mock_gpu.Work(full * of_pair, masked * of_pair)


def _weights(logits, lse):
    return (logits - lse[..., None]).exp().masked_fill(logits == -math.inf, 0)


def _sum_groups(x, like):
    return x.unflatten(1, (like.shape[-2], -1)).sum(2)
