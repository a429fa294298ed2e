"""The ranks of tests/bench/compare that call torch.distributed.all_reduce on an f32 tensor.

usage: torch_worker.py SOCKET NAME STORE [--build FOLDER] --rank NETNS DAEMON [--rank ...]

The backend is Gloo. With --build it is seqsync: this checkout's Python package and that build
tree's library. NETNS is the rank's network namespace and DAEMON its daemon's socket; "-" is none.
The ranks are forked, so that torch is imported once, and meet through the file STORE. channel.h
describes the protocol on SOCKET.
"""

import argparse
import ctypes
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist

CLONE_NEWNET = 0x40000000
PERIOD = 61  # of channel_value()


class Work:
    """The requests that a rank serves."""

    def __init__(self, rank: int, ranks: int) -> None:
        self.rank, self.ranks, self.values = rank, ranks, torch.empty(0)
        self.pattern = torch.arange(1, PERIOD + 1).float().repeat(16384)

    def pieces(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """The buffer in pieces, each with the values of channel_value(0, i) there."""
        for piece in self.values.split(len(self.pattern)):
            yield piece, self.pattern[: len(piece)]

    def prepare(self, elements: int) -> None:
        self.values = torch.empty(elements)
        for piece, pattern in self.pieces():
            piece.copy_(pattern * (self.rank + 1))
        dist.all_reduce(self.values)
        for piece, pattern in self.pieces():
            if not torch.equal(piece, pattern * (self.ranks * (self.ranks + 1) // 2)):
                raise RuntimeError("the sum is wrong")
        self.values.zero_()  # repeated sums of other values would overflow

    def run(self, operations: int) -> float:
        values = self.values
        dist.barrier()
        begun = time.monotonic()
        for _ in range(operations):
            dist.all_reduce(values)
        return time.monotonic() - begun

    def release(self) -> None:
        self.values = torch.empty(0)


def enter(netns: str) -> None:
    with open(f"/run/netns/{netns}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter {netns}")


def register_seqsync(build: Path) -> None:
    sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "client/python"))
    from seqsync import _library

    _library.NATIVE = build / "client"
    import seqsync.torch  # noqa: F401


def be_rank(args: argparse.Namespace, rank: int) -> None:
    netns, daemon = args.rank[rank]
    if netns != "-":
        enter(netns)
    if daemon != "-":
        os.environ.update(SEQSYNC_SOCKET=daemon, SEQSYNC_JOB=args.name)
    backend = "seqsync" if args.build else "gloo"
    dist.init_process_group(backend, f"file://{args.store}", rank=rank, world_size=len(args.rank))
    work = Work(rank, len(args.rank))
    driver = socket.socket(socket.AF_UNIX)
    driver.connect(args.socket)
    driver.sendall(f"hello {args.name} {rank}\n".encode())
    for line in driver.makefile("r"):
        verb, *arguments = line.split()
        try:
            result = getattr(work, verb)(*map(int, arguments))
        except Exception as error:
            driver.sendall(f"error {' '.join(str(error).split())}\n".encode())
            raise
        driver.sendall(b"ok\n" if result is None else f"ok {result:.9g}\n".encode())


def fork_rank(args: argparse.Namespace, rank: int) -> int:
    if pid := os.fork():
        return pid
    # A normal exit would destroy the group, which waits for ranks that may be gone.
    try:
        be_rank(args, rank)
    except Exception as error:
        os.write(2, f"rank {rank}: {error}\n".encode())
        os._exit(1)
    os._exit(0)


def main() -> int:
    parser = argparse.ArgumentParser()
    for name in "socket", "name", "store":
        parser.add_argument(name)
    parser.add_argument("--build", type=Path)
    parser.add_argument("--rank", nargs=2, action="append", required=True)
    args = parser.parse_args()
    torch.set_num_threads(1)
    if args.build:
        register_seqsync(args.build)
    running = {fork_rank(args, rank) for rank in range(len(args.rank))}
    while running:
        pid, status = os.wait()
        running.discard(pid)
        if status != 0:
            for other in running:
                os.kill(other, signal.SIGKILL)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
