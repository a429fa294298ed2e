"""A script for one GPU that trains a LoRA or denoises, and stores what it has measured.

single.py runs it plainly, under SEQSYNC_SPLIT=single, and with torchrun, which wraps it in DDP.
"""

import gc
import os
import pickle
import sys
from typing import NamedTuple

import mock_gpu
import peft
import torch

from dry_run import full_depth, models, operations, steady

WARM_UP_STEPS = 2
TIMED_STEPS = 3
_ANSWER_SECONDS = 600


class Task(NamedTuple):
    model: models.Wan | models.Llama
    batch: object
    adapted: list[str] | None = None  # the layers with a LoRA; without any, it needs no gradients


_SMALL_WAN = models.Wan(layers=30, heads=12, mlp_width=8960)
_FRAMES = 21
TASKS = {
    "lora": Task(_SMALL_WAN, _FRAMES, ["to_q", "to_k", "to_v", "to_out.0"]),
    "denoising": Task(_SMALL_WAN, _FRAMES),
    "denoising-14b": Task(models.Wan(frame=(30, 52)), _FRAMES),
    "padded": Task(
        models.Llama(layers=4), [[16384], [8192]], ["q_proj", "k_proj", "v_proj", "o_proj"]
    ),
}


def build(task, layers):
    with torch.device("meta"):
        model, _ = task.model.build(layers)
    torch.nn.Module.to(model, models.DTYPE)
    if task.adapted:
        task.model.enable_checkpoints(model)
        model.add_adapter(peft.LoraConfig(r=16, target_modules=task.adapted))
    return full_depth.on_gpu(model).train(bool(task.adapted))


def peak_of_helpers():
    messages = sys.modules.get("seqsync.torch._single.messages")
    return max(messages.ask(_ANSWER_SECONDS, torch.cuda.max_memory_allocated)) if messages else 0


def main(name, layers, output):
    task = TASKS[name]
    has_ranks = "RANK" in os.environ
    if has_ranks:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        torch.distributed.init_process_group("nccl")
    with steady.watching() as early:
        model = build(task, int(layers))
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-4)
        model = torch.nn.parallel.DistributedDataParallel(model) if has_ranks else model
        loss = task.model.script(model, task.batch)
        steps = []
        for step in range(WARM_UP_STEPS + TIMED_STEPS):
            gc.collect()
            gc.freeze()  # or searching the earlier traces would count as the host's time
            torch.cuda.synchronize()
            with mock_gpu.tracing() as trace, torch.set_grad_enabled(bool(task.adapted)):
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
            pickle.dump((steps, torch.cuda.max_memory_allocated(), peak_of_helpers()), file)
    if has_ranks:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
