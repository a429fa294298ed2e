"""Writes COMMIT_split.pt, with models that a script has saved whole under SEQSYNC_SPLIT.

Run it with the package of that commit, and the other packages of tests/python/constraints.txt:

    SEQSYNC_SPLIT=2 torchrun --nproc-per-node 2 tests/python/release/store_split.py 07dc2b9a
"""

import sys

import torch
import torch.distributed as dist
import transformers
from release_jobs import DECODER, STEPS, TOKENS, parameters, sgd, train
from store import save, text
from store_later import compressed, versions
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import seqsync.torch


def encoder():
    layer = nn.TransformerEncoderLayer(8, 2, 8, dropout=0.0, batch_first=True, norm_first=True)
    model = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
    return model, lambda: {"src": torch.randn(1, TOKENS, 8)}


def llama():
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**DECODER)), text


def stored_job(build, keeps_ddp):
    torch.manual_seed(0)
    model, draw = build()
    job = {"model": DistributedDataParallel(model), "optimizer": sgd(model)}
    train(job, [[draw(), draw()] for _ in range(STEPS)])
    assert seqsync.torch.explain(model).split_calls

    pickled = compressed(job if keeps_ddp else job | {"model": model})
    batches = [[draw(), draw()] for _ in range(STEPS)]
    losses = [None, None]
    dist.all_gather_object(losses, train(job, batches))
    stored = {"pickle": pickled, "batches": batches, "losses": losses}
    stored["parameters"] = parameters(model)
    if hasattr(model, "generate"):
        prompt = draw()["input_ids"]
        stored["generated"] = model.eval().generate(prompt, max_new_tokens=4, do_sample=False)
    return stored


def main(release):
    dist.init_process_group("gloo")
    stored = {
        "versions": versions(),
        "bare": stored_job(encoder, keeps_ddp=False),
        "ddp": stored_job(encoder, keeps_ddp=True),
        "llama": stored_job(llama, keeps_ddp=False),
    }
    save(stored, f"{release}_split.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(sys.argv[1])
