"""Has SEQSYNC_SPLIT see a model of its real depth, although only a few layers run.

The model holds the other layers too, but never calls them. So their weights take memory, count in
the plans, and cost the host its time wherever seqsync walks the model. Only their activations are
missing, and are added to seqsync's predictions.
"""

import contextlib
import warnings
from unittest import mock

import peft
import torch
from torch.distributed.tensor import DTensor

from dry_run import models, operations, ranks
from seqsync.torch._split.prediction.demand import Demand

CONTEXT_BYTES = 2 << 30  # assumed, for CUDA's context and the workspaces of cuDNN


def build(job, has_checkpoints, has_marks=True):
    """Returns the wrapped model, the blocks that run, and its script.

    Without FSDP2, DDP trains a LoRA. `Figures` needs the marks, but they add Python calls.
    """
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")
    with torch.device("meta"):
        model, blocks = job.model.build(job.model.layers)
    model.idle_blocks = idle = blocks[job.depth :]
    del blocks[job.depth :]
    torch.nn.Module.to(model, models.DTYPE).train()
    if has_marks:
        operations.mark_layers(blocks)
    if has_checkpoints:
        job.model.enable_checkpoints(model)
    script = ranks.script_of(job, model)
    if job.has_fsdp:
        ranks.shard_weights(model, [*blocks, *idle])
        return on_gpu(model), blocks, script
    lora = peft.LoraConfig(r=16, target_modules="all-linear")
    model = on_gpu(peft.get_peft_model(model, lora))
    idle.requires_grad_(False)  # or DDP would wait for their gradients
    return torch.nn.parallel.DistributedDataParallel(model, init_sync=False), blocks, script


def on_gpu(model):
    """Gives the model zeros, since the mock fills new memory with NaN."""
    model.to_empty(device="cuda")
    for x in (*model.parameters(), *model.buffers()):
        x.detach().zero_()
    return model


def other_memory(model):
    """Returns a tensor as large as CUDA's context and the two moments of AdamW."""
    trained = (p for p in model.parameters() if p.requires_grad)
    nbytes = sum((p.to_local() if isinstance(p, DTensor) else p).nbytes for p in trained)
    return torch.empty(CONTEXT_BYTES + 2 * nbytes, dtype=torch.uint8, device="cuda")


def saved_by_layer(blocks, loss):
    """Runs a plain step, and returns the bytes that the second block keeps for its backward."""
    allocated = []

    def note(*_):
        allocated.append(torch.cuda.memory_allocated())

    with blocks[0].register_forward_hook(note), blocks[1].register_forward_hook(note):
        result = loss()
    result.backward()
    return allocated[1] - allocated[0]


@contextlib.contextmanager
def predicting_more(token_bytes):
    """Adds so many bytes for each token of a rank to the predicted memory of a call."""
    of_whole, of_turn = Demand.bytes_of_whole, Demand.bytes_of_turn

    def bytes_of_whole(demand, tokens, *others):
        return of_whole(demand, tokens, *others) + token_bytes * tokens

    def bytes_of_turn(demand, tokens, samples, size, *others):
        return of_turn(demand, tokens, samples, size, *others) + token_bytes * tokens / size

    with mock.patch.multiple(Demand, bytes_of_whole=bytes_of_whole, bytes_of_turn=bytes_of_turn):
        yield
