"""NCCL for the dry run. It records the bytes of each operation on each kind of link.

Only small messages arrive, through the group's store. They carry the lengths, flags and checksums
that steer a step. Large ones have no values, so no rank waits for them.
"""

import collections
import itertools
from typing import NamedTuple

import numpy as np
import simulated_gpu as gpu
import torch
import torch.distributed as dist
from simulated_gpu import nccl, order

LARGE = 1 << 20


class Transfer(NamedTuple):
    kind: str
    meetings: list[tuple]  # it starts when all ranks that name one of these have reached it
    size: int  # of this rank's largest tensor, or of all its messages
    nvlink: float  # bytes, in the busier direction
    network: float


transfers = []  # one for each launch "nccl" in the simulator's trace
_groups = collections.Counter()  # how many this rank has opened with the same members


class Recording(nccl.Strict):
    is_alone = False  # no other rank runs, and all would do the same as this one

    def __init__(self, store, rank, size, options, device_id=None):
        dist.ProcessGroup.__init__(self, rank, size)
        self.store = store
        self.gpu = torch.device("cuda", torch.cuda.current_device())
        self.stream = torch.cuda.Stream(self.gpu)
        self.label = ""
        self.batch = None
        self.calls = itertools.count()
        self.messages = collections.Counter()  # by sender and receiver
        self.ranks = list(range(size))
        if not self.is_alone:
            store.set(f"member {rank}", str(order.own_rank()))
            self.ranks = [int(x) for x in store.multi_get([f"member {i}" for i in range(size)])]
        _groups[tuple(self.ranks)] += 1
        self.identity = *self.ranks, _groups[tuple(self.ranks)]
        node = order.own_rank() // gpu.DEVICES
        self.is_local = [each // gpu.DEVICES == node for each in self.ranks]

    def allreduce(self, tensors, options=None):
        (x,) = tensors
        self.reduce([x] * self.size(), x, options)
        return self.ring("all-reduce", x, passes=2)

    def reduce_scatter_single(self, output, x, options=None):
        self.reduce(x.view(self.size(), -1), output, options)
        return self.ring("reduce-scatter", x, result=output)

    def all_gather_single(self, output, x, options=None):
        self.deliver(enumerate([x] * self.size()), enumerate(output.view(self.size(), -1)))
        return self.ring("all-gather", output)

    def broadcast(self, tensors, options):
        (x,) = tensors
        sends = enumerate([x] * self.size()) if options.rootRank == self.rank() else []
        self.deliver(sends, [(options.rootRank, x)])
        return self.ring("broadcast", x)

    def all_to_all_single(self, output, x, receive, send, options=None):
        even = [len(x) // self.size()] * self.size()
        sends = list(enumerate(x.split(send or even)))
        receives = list(enumerate(output.split(receive or even)))
        self.deliver(sends, receives)
        meetings = [(self.identity, next(self.calls))]
        return self.direct("all-to-all", meetings, sends, receives, [output])

    def transfer(self, messages):
        sends = [(peer, x) for is_send, x, peer in messages if is_send]
        receives = [(peer, x) for is_send, x, peer in messages if not is_send]
        meetings = [(self.identity, key) for key in self.deliver(sends, receives)]
        return self.direct("send/receive", meetings, sends, receives, [x for _, x, _ in messages])

    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    alltoall_base = all_to_all_single

    def ring(self, kind, whole, passes=1, result=None):
        """All GPUs of a node share the node's traffic among their network cards."""
        local = sum(self.is_local)
        nodes = self.size() / local
        nvlink = passes * whole.nbytes * (local - 1) / local
        network = passes * whole.nbytes * (nodes - 1) / nodes / local
        transfer = Transfer(
            kind, [(self.identity, next(self.calls))], whole.nbytes, nvlink, network
        )
        return self.launch(transfer, [whole if result is None else result])

    def direct(self, kind, meetings, sends, receives, tensors):
        def busier(is_local):
            peers = {i for i, x in enumerate(self.is_local) if x == is_local} - {self.rank()}
            return max(sum(x.nbytes for i, x in way if i in peers) for way in (sends, receives))

        size = sum(x.nbytes for _, x in sends)
        return self.launch(Transfer(kind, meetings, size, busier(True), busier(False)), tensors)

    def launch(self, transfer, tensors):
        transfers.append(transfer)
        self.stream.wait_stream(torch.cuda.current_stream(self.gpu))
        with self.stream:
            gpu.launch("nccl")
        return nccl.Work(self.stream, tensors)

    def reduce(self, parts, output, options):
        if output.nbytes >= LARGE:
            return
        with gpu.hidden(), torch.no_grad():
            rows = output.new_zeros(self.size(), *output.shape)
        self.deliver(enumerate(parts), enumerate(rows[:, None]))
        operation = options.reduceOp if options else dist.ReduceOp.SUM
        with gpu.hidden(), torch.no_grad():
            if operation == dist.ReduceOp.MAX:
                output.copy_(rows.amax(0))
            elif operation == dist.ReduceOp.MIN:
                output.copy_(rows.amin(0))
            else:
                output.copy_(rows.mean(0) if operation == dist.ReduceOp.AVG else rows.sum(0))

    def deliver(self, sends, receives):
        """Both are pairs of a peer and a tensor. Returns a name for each message."""
        sends = {self.next_message(self.rank(), peer): x for peer, x in sends}
        receives = {self.next_message(peer, self.rank(), "in"): x for peer, x in receives}
        if not self.is_alone:
            with gpu.hidden(), torch.no_grad():
                if leaving := _small(sends):
                    self.store.multi_set([*leaving], [*map(_encode, leaving.values())])
                if arriving := _small(receives):
                    for x, data in zip(
                        arriving.values(), self.store.multi_get([*arriving]), strict=True
                    ):
                        _decode(data, x)
        return [*sends, *receives]

    def next_message(self, sender, receiver, direction="out"):
        self.messages[sender, receiver, direction] += 1
        return f"{sender} to {receiver}, {self.messages[sender, receiver, direction]}"


def _small(messages):
    return {name: x for name, x in messages.items() if 0 < x.nbytes < LARGE}


def _encode(x):
    """Most messages are zeros, for which one byte stands."""
    data = x.detach().reshape(-1).view(torch.uint8).cpu().numpy()
    return data.tobytes() if data.any() else b"\0"


def _decode(data, x):
    if data == b"\0":
        x.zero_()
    else:
        x.view(-1).view(torch.uint8).copy_(torch.from_numpy(np.frombuffer(data, np.uint8).copy()))


def install():
    dist.ProcessGroupNCCL = Recording
    dist.Backend.register_backend("nccl", Recording, devices=["cuda"])
