"""A layer that uses the explicit API, and its attention in one process."""

from torch import nn
from torch.nn import functional as F

HEADS, KV_HEADS, DIM, WIDTH = 4, 2, 8, 15


def dense_attention(q, k, v, matrix):
    q, k, v = (x.transpose(0, 1) for x in (q, k, v))
    k, v = (x.repeat_interleave(len(q) // len(x), 0) for x in (k, v))
    if matrix is None:
        return F.scaled_dot_product_attention(q, k, v).transpose(0, 1)
    blind = ~matrix.any(1, keepdim=True)  # PyTorch 2.4 gives NaN for a query without keys
    out = F.scaled_dot_product_attention(q, k, v, matrix | blind)
    return out.masked_fill(blind, 0).transpose(0, 1)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, (HEADS + 2 * KV_HEADS) * DIM)
        self.out = nn.Linear(HEADS * DIM, WIDTH)

    def heads(self, x):
        return self.qkv(x).unflatten(1, (-1, DIM)).split([HEADS, KV_HEADS, KV_HEADS], 1)

    def forward(self, x, attend):
        return x + self.out(attend(*self.heads(x)).flatten(1))
