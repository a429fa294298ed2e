"""Chooses the operations and the communicators that move bytes between ranks.

Each function starts an exchange, and returns the function that waits for it. All ranks of the job
call the same one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from seqsync.torch._transport.communicator import Bytes, Communicators


def all_to_all(links: Communicators, data: Bytes) -> Callable[[], None]:
    """An all-to-all on the communicator of `data.ranks`."""
    arguments = data.result, data.source, data.arriving, data.leaving, dist.AllToAllOptions()
    return links.of(data.ranks).start("alltoall_base", *arguments)


def all_gather(links: Communicators, data: Bytes) -> Callable[[], None]:
    """Each rank gets all of `data.source`. NCCL's own all-gather needs equal sizes."""
    if len(data.source) and len(set(data.arriving)) == 1:
        return links.of(data.ranks).start("_allgather_base", data.result, data.source)
    return _start_transfers(links, data, [data.source] * len(data.ranks))


def transfers(links: Communicators, data: Bytes) -> Callable[[], None]:
    """An all-to-all without empty messages, which would make distant ranks wait for each other.

    Rows that stay in a node take the communicator of that node.
    """
    return _start_transfers(links, data, torch.split(data.source, data.leaving))


def _start_transfers(
    links: Communicators, data: Bytes, sources: Sequence[Tensor]
) -> Callable[[], None]:
    sends = dict(zip(data.ranks, sources, strict=True))
    receives = dict(zip(data.ranks, torch.split(data.result, data.arriving), strict=True))
    if len(sends[links.rank]):
        receives[links.rank].copy_(sends[links.rank])

    near = [peer for peer in data.ranks if peer in links.node and peer != links.rank]
    far = [peer for peer in data.ranks if peer not in links.node]
    # A communicator's first use needs all its ranks, so the choice must not depend on the sizes.
    routes = [
        (links.of(ranks), peers)
        for ranks, peers in ((data.ranks, far), (links.node, near))
        if peers
    ]
    waits = [
        communicator.start_transfers(
            {peer: sends[peer] for peer in peers if len(sends[peer])},
            {peer: receives[peer] for peer in peers if len(receives[peer])},
        )
        for communicator, peers in routes
    ]

    def wait() -> None:
        for each in waits:
            each()

    return wait
