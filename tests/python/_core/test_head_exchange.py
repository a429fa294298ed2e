"""The all-to-alls of heads hold no more copies of their operands than they need."""

from types import SimpleNamespace

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from seqsync.torch._core.attention import head_exchange
from seqsync.torch._core.attention.head_exchange import HeadExchange

TOKENS, WIDTH = 6, 8


class LiveBytes(TorchDispatchMode):
    """Follows the floating-point results of operators, and notes the peak of their sizes."""

    def __init__(self):
        super().__init__()
        self.sizes = {}
        self.peak = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if isinstance(result, torch.Tensor) and result.is_floating_point():
            storage = result.untyped_storage()
            self.sizes[StorageWeakRef(storage)] = storage.nbytes()
        self.peak = max(self.peak, sum(n for x, n in self.sizes.items() if not x.expired()))
        return result


def to_itself(x, send, receive):
    return x.clone


@pytest.mark.parametrize("is_interleaved", [False, True])
def test_two_copies_exist_at_most(monkeypatch, is_interleaved):
    order = torch.arange(2 * TOKENS).flip(0) if is_interleaved else None
    monkeypatch.setattr(head_exchange, "lasting_indices", lambda rows, device: rows)
    schedule = SimpleNamespace(
        head_group=range(2), counts=[TOKENS] * 2, member=0, order=order, inverse_order=order
    )
    exchange = HeadExchange(schedule, [[range(2), range(2, 4)]] * 3)
    operands = [torch.full((TOKENS, 4, WIDTH), float(i)) for i in range(3)]

    with LiveBytes() as live:
        by_head = [x.clone() for x in exchange.to_heads(to_itself, operands).chunk(3, 1)]
        forward_peak = live.peak
        results = exchange.to_tokens(to_itself, by_head)
    assert all(map(torch.equal, results, operands))
    # The views of the caller's operands count as a third copy.
    assert forward_peak == live.peak == 3 * sum(x.nbytes for x in operands)
