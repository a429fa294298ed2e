"""Runs each Python file of the command line on two ranks, forked so that torch is imported once."""

import gc
import multiprocessing
import os
import runpy
import socket
import sys
import time

import torch
import torch.distributed.fsdp
from transformers import LlamaConfig, LlamaForCausalLM

import seqsync.torch

RANKS = 2
TIMEOUT_SECONDS = 300

torch.set_num_threads(1)  # A thread pool would not survive the fork.


def given():
    """The names that a sample may use without defining them."""
    sizes = dict(vocab_size=64, hidden_size=32, intermediate_size=32, num_attention_heads=2)
    model = LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, **sizes))
    dataset = [dict(input_ids=ids, labels=ids) for ids in torch.randint(64, (2, 50))]
    return dict(
        torch=torch,
        seqsync=seqsync,
        model=model,
        optimizer=torch.optim.AdamW(model.parameters()),
        dataset=dataset,
        loader=torch.utils.data.DataLoader(dataset, shuffle=True),
        DistributedSampler=torch.utils.data.DistributedSampler,
    )


def rank_main(path, names, environment, capture):
    gc.freeze()  # or the collector would copy every page of the parent
    torch.set_num_threads(1)  # renews PyTorch's pool, or autograd's threads would race to do so
    os.environ.update(environment, LOCAL_RANK=environment["RANK"])
    os.chdir(os.path.dirname(path))
    if capture:
        for stream, suffix in (sys.stdout, "out"), (sys.stderr, "err"):
            with open(f"{environment['RANK']}.{suffix}", "w") as file:
                os.dup2(file.fileno(), stream.fileno())
    runpy.run_path(str(path), names, "__main__")


def run_ranks(path, size, names=None, capture=False):
    """Runs a script as torchrun would, and returns the exit status of each rank.

    With `capture`, rank N prints to the files N.out and N.err beside the script.
    """
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    job = dict(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    job |= dict(WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
    ranks = [
        multiprocessing.get_context("fork").Process(
            target=rank_main, args=(path, names, dict(job, RANK=str(rank)), capture)
        )
        for rank in range(size)
    ]
    for rank in ranks:
        rank.start()
    deadline = time.monotonic() + TIMEOUT_SECONDS
    for rank in ranks:
        rank.join(max(0, deadline - time.monotonic()))
        if rank.is_alive():
            rank.kill()
            rank.join()
    return [rank.exitcode for rank in ranks]


def main():
    names = given()
    for number, path in enumerate(sys.argv[1:]):
        os.environ["SEQSYNC_JOB"] = f"sample{number}"
        if any(run_ranks(path, RANKS, names)):
            sys.exit(f"the sample at {os.path.basename(path)} failed")


if __name__ == "__main__":
    main()
