"""One rank of a contender. It runs the steps that compare.py asks for over a socket."""

import os
import sys
import time
from multiprocessing.connection import Client

import torch
import torch.distributed as dist
from torch.nn import functional as F
from transformers import AttentionInterface, LlamaConfig, LlamaForCausalLM

CONFIG = LlamaConfig(
    vocab_size=1024,
    hidden_size=256,
    intermediate_size=704,
    num_hidden_layers=2,
    num_attention_heads=4,
    num_key_value_heads=4,
    max_position_embeddings=16384,
    use_cache=False,
)


def one_process(model):
    return lambda ids: model(input_ids=ids, labels=ids).loss


def with_seqsync(model):
    import seqsync.torch

    return one_process(seqsync.torch.parallelize(model))


def ulysses(model):
    """DeepSpeed's all-to-all around PyTorch's fused attention, and DDP, both over Gloo."""
    import deepspeed.comm
    from deepspeed.comm.torch import TorchBackend
    from deepspeed.sequence.layer import DistributedAttention

    dist.init_process_group("gloo")
    deepspeed.comm.comm.cdb = TorchBackend("gloo", None, None)
    rank, size = dist.get_rank(), dist.get_world_size()

    def local(*qkv):
        heads_first = (x.transpose(1, 2) for x in qkv)
        return F.scaled_dot_product_attention(*heads_first, is_causal=True).transpose(1, 2)

    distributed = DistributedAttention(local, dist.group.WORLD, scatter_idx=2, gather_idx=1)

    def attention(module, q, k, v, *_, **__):
        return distributed(*(x.to(v.dtype).transpose(1, 2) for x in (q, k, v)), 0), None

    AttentionInterface.register("ulysses", attention)
    model.set_attn_implementation("ulysses")
    ddp = torch.nn.parallel.DistributedDataParallel(model)

    def loss(ids):
        tokens = ids.shape[1]
        own = torch.arange(tokens).chunk(size)[rank]
        labels = F.pad(ids, (0, 1), value=-100)[:, own + 1]
        return ddp(
            input_ids=ids[:, own],
            position_ids=own[None],
            labels=labels,
            shift_labels=labels,
            num_items_in_batch=(tokens - 1) / size,
        ).loss

    return loss


def shared_bytes():
    """The shared memory that the daemon has given to this worker's sessions."""
    if "seqsync" not in sys.modules:
        return 0
    import ctypes

    from seqsync import _c, _session

    total, counters = 0, _c.SessionCounters()
    for session in _session._open:
        session.query("session_counters", session, ctypes.byref(counters))
        total += counters.shared_bytes
    return total


def main(address, contender, threads):
    torch.set_num_threads(int(threads))
    torch.manual_seed(0)
    model = LlamaForCausalLM(CONFIG)
    loss_of = {"one": one_process, "seqsync": with_seqsync, "ulysses": ulysses}[contender](model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.0)  # every step sees the same weights
    with Client(address) as driver:
        driver.send(os.getpid())
        while request := driver.recv():
            tokens, bf16 = request
            ids = torch.randint(1024, (1, tokens), generator=torch.Generator().manual_seed(1))
            start = time.perf_counter()
            with torch.autocast("cpu", torch.bfloat16, enabled=bf16):
                loss = loss_of(ids)
            loss.backward()
            norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1e9)
            optimizer.step()
            optimizer.zero_grad()
            driver.send((time.perf_counter() - start, norm.item(), shared_bytes()))
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
