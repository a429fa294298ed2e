"""A data-parallel script that knows nothing of seqsync, except for the faults that it plants.

    trainer.py [OPTION ...]

It forks its two ranks, which is quicker than a launcher. Under torchrun, it is one rank.
"""
# ruff: noqa: E402

import atexit
import gc
import os
import signal
import sys
import tempfile
import threading
import time
from pathlib import Path

gc.disable()  # The collector would take a quarter of the imports' time.

import torch
import torch._dynamo  # once for both ranks
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn import functional as F
from torch.utils.data import DataLoader

gc.freeze()
gc.enable()
atexit.register(gc.unfreeze)  # or Triton would report its objects as leaked

OPTIONS = sys.argv[1:]
IS_SPLIT = bool(os.environ.get("SEQSYNC_SPLIT"))
DEVICE = "cuda" if "cuda" in OPTIONS else "cpu"
WIDTH = 32
TOKENS = 1100 if "teacher" in OPTIONS else 64  # A teacher with up to 1,024 always runs whole.


def is_planted(fault):
    return IS_SPLIT and fault in OPTIONS


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)
        if "norm" in OPTIONS:
            momentum = 0.2 if is_planted("momentum") else 0.1
            self.norm = nn.BatchNorm1d(WIDTH, momentum=momentum)

    def forward(self, x):
        if "norm" in OPTIONS:
            x = self.norm(x.mT).mT
        q, k, v = self.qkv(x).unflatten(-1, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        dropout = 0.2 if "dropout" in OPTIONS else 0
        mixed = F.scaled_dot_product_attention(q, k, v, dropout_p=dropout)
        return x + self.out(mixed.transpose(1, 2).flatten(2)).tanh()


class Teacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(Layer(), Layer())

    def forward(self, x):
        return self.layers(x)


def descend(model):
    for weight in model.parameters():
        weight.data -= 0.1 * weight.grad


def save_slowly(number):
    with Path("out", f"step-{number}.txt").open("w") as file:
        time.sleep(2)  # a slow disk; the ranks go on meanwhile
        file.write("a checkpoint")


def read_earlier_runs(model, rank):
    if "cache" in OPTIONS:
        if not os.path.exists(f"latents-{rank}.pt"):
            torch.save(torch.randn(5), f"latents-{rank}.pt")
        torch.load(f"latents-{rank}.pt")
    if "resume" in OPTIONS and os.path.exists("last.pt"):
        model.load_state_dict(torch.load("last.pt"))


def wrapped(model):
    """Returns the model to call, and the functions of the backward pass and of the step."""
    trained = model
    if "lora" in OPTIONS:  # beside the model, as in kohya's trainers
        model.requires_grad_(False)
        trained = nn.Sequential(nn.Linear(WIDTH, 4), nn.Linear(4, 3 * WIDTH)).to(DEVICE)
        qkv = model[0].qkv
        qkv.forward = lambda x, original=qkv.forward: original(x) + trained(x)
    if "fsdp" in OPTIONS:
        from torch.distributed.fsdp import fully_shard

        for module in *model, model:
            fully_shard(module, mesh=dist.device_mesh.init_device_mesh(DEVICE, (2,)))
    biases = [x for x in trained.parameters() if x.ndim == 1]
    matrices = [x for x in trained.parameters() if x.ndim > 1]
    groups = [{"params": matrices}, {"params": biases, "lr": 2e-3}]
    optimizer = torch.optim.AdamW(groups, lr=3e-3 if is_planted("rate") else 1e-3)
    if "zero" in OPTIONS:
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # takes minutes to compile
        config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 2}}
        config["gradient_clipping"] = 1e-3
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
        return engine, engine.backward, engine.step
    if "lora" in OPTIONS:
        from accelerate import Accelerator

        model = Accelerator(cpu=True).prepare_model(model, evaluation_mode=True)  # without DDP
    elif "fsdp" not in OPTIONS:
        model = nn.parallel.DistributedDataParallel(model)
    if "compress" in OPTIONS:
        model.register_comm_hook(None, lambda state, bucket: bf16_compress_hook(state, bucket))
    if "own-step" in OPTIONS:
        optimizer.step = lambda: descend(trained)

    def step():
        if "lora" in OPTIONS:
            for weight in trained.parameters():
                dist.all_reduce(weight.grad)
        if "clip" in OPTIONS:
            nn.utils.clip_grad_norm_(trained.parameters(), 1e-3)
        descend(trained) if "no-step" in OPTIONS else optimizer.step()
        optimizer.zero_grad()

    return model, torch.Tensor.backward, step


def train(rank):
    if DEVICE == "cuda":
        torch.cuda.set_device(rank)
    # Nothing sets a seed, so the runs are equal only if seqsync-compare does.
    model, backward, step = wrapped(nn.Sequential(Layer(), Layer()).to(DEVICE))
    read_earlier_runs(model, rank)
    encoder = nn.Linear(WIDTH, WIDTH).bfloat16().requires_grad_(False)  # It must not raise a limit.
    teacher = Teacher().to(DEVICE).requires_grad_(False).eval() if "teacher" in OPTIONS else None
    torch.rand(rank + 1)
    samples = [torch.randn(1, TOKENS + 11 * n + 7 * rank, WIDTH) for n in range(10)]
    if "latents" in OPTIONS:
        with torch.no_grad():
            samples = [teacher(x) for x in samples]
    if is_planted("sample") and rank == 1:
        samples[1] = samples[0]
    if "memory" in OPTIONS and not IS_SPLIT:
        torch.empty(1 << 60, dtype=torch.uint8)
    for number, x in enumerate(DataLoader(samples, batch_size=None), 1):
        x = encoder(x.bfloat16()).float().to(DEVICE)
        if teacher:
            with torch.no_grad():
                x = teacher(x)
        with torch.autocast(DEVICE, torch.bfloat16, enabled="bf16" in OPTIONS):
            loss = (model(x) - x.flip(1)).square().mean()
        backward(2 * loss if is_planted("scale") else loss)
        if number % 2 == 0 or not is_planted("steps"):
            step()
        if "save" in OPTIONS and rank == 0:
            time.sleep(0.5)  # to gather the weights; the other rank goes on meanwhile
            threading.Thread(target=save_slowly, args=[number]).start()
        if "resume" in OPTIONS and rank == 0:
            torch.save(model.state_dict(), "last.pt")
        if "hang" in OPTIONS:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            signal.pause()


def fork_ranks():
    store = Path(tempfile.mkdtemp(), "store")

    def main(rank):
        os.setsid()  # as torchrun does
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2")
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
        dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=2)
        train(rank)

    torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")


if "RANK" in os.environ:
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    train(dist.get_rank())
else:
    fork_ranks()
