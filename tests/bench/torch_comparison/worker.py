"""One rank of a contender. It runs the steps that contender.py asks for over a socket."""

import os
import sys
import time
from multiprocessing.connection import Client
from pathlib import Path

import torch
import torch.distributed as dist

sys.path.append(str(Path(__file__).resolve().parents[1]))

from torch_comparison import steps  # noqa: E402


def shared_bytes():
    """The shared memory that the daemon has given to this worker's sessions."""
    import ctypes

    from seqsync import _c, _session

    total, counters = 0, _c.SessionCounters()
    for session in _session._open:
        session.query("session_counters", session, ctypes.byref(counters))
        total += counters.shared_bytes
    return total


def main(address, contender, threads, family, layers):
    torch.set_num_threads(int(threads))
    torch.manual_seed(0)
    family = getattr(steps, family)
    model = family.build(int(layers))
    optimizer = torch.optim.AdamW(model.parameters(), 0.0)  # every step sees the same weights
    if contender in ("seqsync", "elastic"):
        import seqsync.torch

        seqsync.torch.parallelize(model, min_ranks=int(contender == "elastic"))
    elif contender == "separate":
        import seqsync.torch

        seqsync.torch.parallelize(model, per_rank_batches="separate")
    elif contender != "one":
        dist.init_process_group("gloo")
    losses = getattr(family, contender.replace("elastic", "seqsync"))(model)

    def passes(_=None):
        with torch.autocast("cpu", torch.bfloat16, enabled=bf16):
            for loss in losses(samples):
                with torch.autocast("cpu", enabled=False):
                    loss.backward()

    if contender == "elastic":
        step = seqsync.torch.Elastic(model, optimizer=optimizer).steps(1 << 30, passes).__next__
    else:
        step = passes
    with Client(address) as driver:
        driver.send(os.getpid())
        while request := driver.recv():
            (lengths, bf16), generator = request, torch.Generator().manual_seed(1)
            samples = [family.sample(tokens, generator) for tokens in lengths]
            start = time.perf_counter()
            optimizer.zero_grad()
            step()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1e9)
            optimizer.step()
            driver.send(
                (time.perf_counter() - start, shared_bytes() if contender == "seqsync" else 0)
            )
            driver.recv()  # all ranks have finished
            driver.send(torch.cat([p.grad.flatten() for p in model.parameters()]).numpy())
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
