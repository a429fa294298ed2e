"""Gloo on simulated CUDA tensors, under the rules of NCCL. It replaces `ProcessGroupNCCL`,
and is the backend "nccl" of `init_process_group`.

Tensors must be dense and on the rank's own GPU. All ranks must make the same calls in the same
order, with sizes that match. An operation runs on a stream of its own, and `wait()` orders the
caller's stream after it without blocking the host, so the simulator sees a missing wait as a race.
`order.py` checks the order across process groups.

A send ends only when its peer receives as many bytes. So two ranks that send to each other must do
that in a batch. A batch cannot be the first call of a group, which would need all ranks.
"""

import itertools
import os
from collections import Counter
from typing import NamedTuple

import torch
import torch.distributed as dist

import simulated_gpu
from simulated_gpu import order

counts = {"collectives": 0, "received": 0}  # bytes, from other ranks, except in sums
_KINDS = "all-reduce", "reduce-scatter", "all-gather", "all-to-all", "broadcast"
_DATA_TAG = 2  # of Gloo; 0 and 1 are those of the sizes
_numbers = itertools.count()


class Message(NamedTuple):
    is_send: bool
    tensor: torch.Tensor
    peer: int


class Work(dist.Work):
    def __init__(self, stream, tensors):
        super().__init__()
        self.event = stream.record_event()
        self.stream = stream
        self.tensors = tensors

    def wait(self, timeout=None):
        torch.cuda.current_stream(self.tensors[0].device).wait_event(self.event)
        return True

    def get_future(self):
        future = torch.futures.Future(devices=[self.tensors[0].device])
        with self.stream:
            future.set_result(self.tensors)
        return future


class Strict(dist.ProcessGroup):
    class Options:
        _timeout = None

    supports_splitting = False

    def __init__(self, store, rank, size, options, device_id=None):
        super().__init__(rank, size)
        # PyTorch binds a group to `device_id`, or else to the GPU with the index of its rank.
        self.gpu = device_id or torch.device("cuda", rank % torch.cuda.device_count())
        timeout = getattr(options, "_timeout", options)
        self.gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        self.stream = None
        self.label = ""
        self.batch = None  # the messages since `_start_coalescing`
        self.ranks, numbers = self.everyone(order.own_rank(), next(_numbers)).t().tolist()
        self.identity = f"communicator {numbers[0]} with the ranks {self.ranks}"

    def everyone(self, *numbers):
        rows = [
            torch.zeros(len(numbers), dtype=torch.int64, device="cpu") for _ in range(self.size())
        ]
        self.gloo.allgather([rows], [torch.tensor(numbers, device="cpu")]).wait()
        return torch.stack(rows)

    def run(self, kind, output, source, function, send=None, receive=None):
        for x in (output, source):
            assert x.is_cuda and x.is_contiguous(), "NCCL takes dense CUDA tensors only"
        assert source.dtype != torch.int16, "NCCL has no int16"
        uneven, n = send is not None, self.size()
        sizes = [*send, *receive] if uneven else [source.nbytes] * 2 * n
        order.launch(self.identity, self.ranks, f"the {kind}")
        calls = self.everyone(source.device.index, _KINDS.index(kind), source.itemsize, *sizes)
        assert len(calls[:, 0].unique()) == n, "two ranks use the same GPU"
        assert output.device == self.gpu, f"the group is bound to {self.gpu}"
        assert (calls[:, 1:3] == calls[0, 1:3]).all(), (
            "NCCL would hang: the ranks make different calls"
        )
        assert calls[:, 3 : 3 + n].equal(calls[:, 3 + n :].t()), "NCCL would hang: the sizes differ"
        counts["collectives"] += 1
        if uneven:
            counts["received"] += sum(receive) - receive[self.rank()]
        elif kind == "all-gather":
            counts["received"] += output.nbytes - source.nbytes
        self.stream = self.stream or torch.cuda.Stream(source.device)
        self.stream.wait_stream(torch.cuda.current_stream(source.device))
        with self.stream, simulated_gpu.hidden(), torch.no_grad():
            output.copy_(function(source.cpu()).view(output.shape))
            return Work(self.stream, [output])

    def send(self, tensors, peer, tag):
        return self.post(Message(True, tensors[0], peer))

    def recv(self, tensors, peer, tag):
        return self.post(Message(False, tensors[0], peer))

    def post(self, message):
        if self.batch is None:
            return self.transfer([message])
        self.batch.append(message)
        return None

    def _start_coalescing(self):
        assert self.batch is None, "batches cannot be nested"
        self.batch = []

    def _end_coalescing(self):
        messages, self.batch = self.batch, None
        assert messages, "PyTorch returns no work for an empty batch"
        assert self.stream, "NCCL could hang: the first call of a group needs all its ranks"
        return self.transfer(messages)

    def transfer(self, messages):
        for _, x, _ in messages:
            assert x.is_cuda and x.is_contiguous(), "NCCL takes dense CUDA tensors only"
            assert x.device == self.gpu, f"the group is bound to {self.gpu}"
        self.match(messages)
        counts["collectives"] += 1
        counts["received"] += sum(x.nbytes for is_send, x, _ in messages if not is_send)
        self.stream = self.stream or torch.cuda.Stream(self.gpu)
        self.stream.wait_stream(torch.cuda.current_stream(self.gpu))
        with self.stream, simulated_gpu.hidden(), torch.no_grad():
            on_host = [
                x.cpu() if is_send else torch.empty_like(x, device="cpu")
                for is_send, x, _ in messages
            ]
            works = [
                (self.gloo.send if is_send else self.gloo.recv)([values], peer, _DATA_TAG)
                for (is_send, _, peer), values in zip(messages, on_host, strict=True)
            ]
            for (is_send, x, _), values, work in zip(messages, on_host, works, strict=True):
                work.wait()
                if not is_send:
                    x.copy_(values)
            return Work(self.stream, [message.tensor for message in messages])

    def match(self, messages):
        """Waits until each message has its counterpart, and compares their sizes."""
        pairs = {}
        seen = Counter()
        for is_send, _, peer in messages:
            ends = self.ranks[self.rank()], self.ranks[peer]
            sender, receiver = pair = ends if is_send else ends[::-1]
            seen[pair] += 1
            pairs[f"{self.identity}, number {seen[pair]} from {sender} to {receiver}"] = pair
        order.launch_together(pairs, "a message")

        own = torch.tensor([[message.tensor.nbytes] for message in messages], device="cpu")
        theirs = torch.empty_like(own)
        works = []
        for i, (is_send, _, peer) in enumerate(messages):
            works.append(self.gloo.send([own[i]], peer, int(is_send)))
            works.append(self.gloo.recv([theirs[i]], peer, int(not is_send)))
        for work in works:
            work.wait()
        assert own.equal(theirs), "NCCL would hang: the sizes differ"

    def summed(self, x, options):
        wide, own = x.float() if x.itemsize == 2 else x, dist.AllreduceOptions()
        if options and options.reduceOp != dist.ReduceOp.AVG:
            own.reduceOp = options.reduceOp
        self.gloo.allreduce([wide], own).wait()
        return wide / self.size() if options and options.reduceOp == dist.ReduceOp.AVG else wide

    def allreduce(self, tensors, options=None):
        return self.run("all-reduce", tensors[0], tensors[0], lambda x: self.summed(x, options))

    def broadcast(self, tensors, options):
        def spread(x):
            self.gloo.broadcast([x], options).wait()
            return x

        counts["received"] += tensors[0].nbytes * (options.rootRank != self.rank())
        return self.run("broadcast", tensors[0], tensors[0], spread)

    def barrier(self, opts=None):
        return self.allreduce([torch.zeros(1, device="cuda")])

    def reduce_scatter_single(self, output, x, options=None):
        return self.run(
            "reduce-scatter",
            output,
            x,
            lambda x: self.summed(x, options).view(self.size(), -1)[self.rank()],
        )

    def exchanged(self, x, dtype, send, receive):
        out = torch.empty(sum(receive), dtype=torch.uint8, device="cpu")
        self.gloo.alltoall_base(
            out, x.reshape(-1).view(torch.uint8), receive, send, dist.AllToAllOptions()
        ).wait()
        return out.view(dtype) if len(out) else out.to(dtype)

    def all_gather_single(self, output, x, options=None):
        sizes = [x.nbytes] * self.size()
        return self.run(
            "all-gather",
            output,
            x,
            lambda x: self.exchanged(x.flatten().repeat(self.size()), x.dtype, sizes, sizes),
        )

    def allgather(self, outputs, inputs, options=None):
        rows = inputs[0].new_empty(self.size(), *inputs[0].shape)
        self.all_gather_single(rows, inputs[0])
        with self.stream, simulated_gpu.hidden(), torch.no_grad():
            for output, row in zip(outputs[0], rows, strict=True):
                output.copy_(row)
        return Work(self.stream, outputs[0])

    def all_gather_single_coalesced(self, outputs, inputs, options=None):
        return [self.all_gather_single(*pair) for pair in zip(outputs, inputs, strict=True)][-1]

    def all_to_all_single(self, output, x, receive, send, options=None):
        row = x.shape[1:].numel() * x.itemsize
        even = [len(x) // self.size()] * self.size()
        send, receive = ([n * row for n in rows or even] for rows in (send, receive))
        assert (sum(send), sum(receive)) == (x.nbytes, output.nbytes), "the splits do not add up"
        return self.run(
            "all-to-all",
            output,
            x,
            lambda x: self.exchanged(x, x.dtype, send, receive),
            send,
            receive,
        )

    _allgather_base, _reduce_scatter_base, alltoall_base = (
        all_gather_single,
        reduce_scatter_single,
        all_to_all_single,
    )

    def getBackendName(self):
        return "nccl"

    def _get_backend(self, device):
        return self

    def getGroupName(self):
        return self.label

    def setGroupName(self, name):
        self.label = name


def _registered(store, rank, size, timeout):
    """torch.distributed binds its groups by the global rank, which a subgroup's `rank` is not."""
    gpu = torch.device("cuda", order.own_rank() % torch.cuda.device_count())
    return Strict(store, rank, size, timeout, gpu)


def _device_of_objects(group=None, original=dist.distributed_c10d._get_object_coll_device):
    """PyTorch asks a group's backends for their device, and a group in Python has none."""
    return "cuda" if isinstance(group or dist.group.WORLD, Strict) else original(group)


os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
dist.ProcessGroupNCCL = Strict
dist.distributed_c10d._get_object_coll_device = _device_of_objects
dist.Backend.register_backend("nccl", _registered, devices=["cuda"])
