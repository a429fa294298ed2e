"""A script for one GPU that trains a LoRA on Wan 1.3B, or denoises, and prints what it measured.

single.py runs it plainly, under SEQSYNC_SPLIT=single, and with torchrun, which wraps it in DDP.
"""

import gc
import os
import pickle
import sys

import mock_gpu
import peft
import torch

from dry_run import full_depth, models, operations, steady

FRAMES = 21  # of 3,600 tokens
WARM_UP_STEPS = 2
TIMED_STEPS = 3


def build(task, layers):
    wan = models.Wan(layers=layers, heads=12, mlp_width=8960)
    with torch.device("meta"):
        model, _ = wan.build(layers)
    torch.nn.Module.to(model, models.DTYPE)
    if task == "denoising":
        return wan, full_depth.on_gpu(model).eval()
    wan.enable_checkpoints(model)
    if task == "lora":
        model.add_adapter(
            peft.LoraConfig(r=16, target_modules=["to_q", "to_k", "to_v", "to_out.0"])
        )
    return wan, full_depth.on_gpu(model).train()


def main(task, layers, output):
    has_ranks = "RANK" in os.environ
    if has_ranks:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        torch.distributed.init_process_group("nccl")
    with steady.watching() as early:
        wan, model = build(task, int(layers))
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-4)
        model = torch.nn.parallel.DistributedDataParallel(model) if has_ranks else model
        loss = wan.script(model, FRAMES)
        steps = []
        for step in range(WARM_UP_STEPS + TIMED_STEPS):
            gc.collect()
            gc.freeze()  # or searching the earlier traces would count as the host's time
            torch.cuda.synchronize()
            with mock_gpu.tracing() as trace, torch.set_grad_enabled(task != "denoising"):
                result = loss()
                if result.requires_grad:
                    result.backward()
            optimizer.step()
            optimizer.zero_grad()
            early.skip_early_steps()
            if step >= WARM_UP_STEPS:
                steps.append(trace.launches)
    gc.unfreeze()
    rank = os.environ.setdefault("RANK", "0")  # which `operations` reads
    if rank == "0":
        steps = [operations.without_plans(operations.of_trace(x)) for x in steps]
        with open(output, "wb") as file:
            pickle.dump((steps, torch.cuda.max_memory_allocated()), file)
    if has_ranks:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
