"""Writes COMMIT_output.pt, with the outputs that a script has saved under SEQSYNC_SPLIT.

Run it with the package of that commit, and the other packages of tests/python/constraints.txt:

    SEQSYNC_SPLIT=2 torchrun --nproc-per-node 2 tests/python/release/store_output.py 07dc2b9a
"""

import copy
import sys

import torch
import torch.distributed as dist
import transformers
from release_jobs import DECODER
from store import save, text
from store_later import compressed, versions
from torch.nn.parallel import DistributedDataParallel

import seqsync.torch

VOCABULARY = 1 << 13  # from this size on, logits are computed only when they are read


class WithCache(torch.nn.Module):
    """Builds a cache although the script asks for none. 0.6 has another stand-in for that."""

    def __init__(self, model):
        super().__init__()
        self.model = model
        self.config = model.config

    def forward(self, **batch):
        return self.model(**batch, use_cache=True)


def pickled_output(model, batch):
    wrapped = DistributedDataParallel(model)
    output = wrapped(**batch)
    pickled = compressed(output)
    output.loss.backward()
    assert seqsync.torch.explain(model).split_calls
    return pickled


def main(release):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    config = transformers.LlamaConfig(**DECODER | {"vocab_size": VOCABULARY})
    model = transformers.LlamaForCausalLM(config)
    model.lm_head.weight.data[DECODER["vocab_size"] :] = 0  # so that the file is small
    batch = text() | {"output_hidden_states": True}
    plain = model(**batch)  # whole, since the model has no wrapper yet

    models = model, WithCache(copy.deepcopy(model))
    stored = {
        "versions": versions(),
        "pickles": [pickled_output(each, batch) for each in models],
        "loss": plain.loss.detach(),
        "log_sums": plain.logits.detach().logsumexp(-1),
        "hidden_states": torch.stack(plain.hidden_states).detach(),
    }
    save(stored, f"{release}_output.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(sys.argv[1])
