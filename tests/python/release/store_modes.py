"""Writes 35152cdd_modes.pt, with the gradients of the three modes that ended with release 0.10.0.

Run it with the package of that commit, and the other packages of tests/python/constraints.txt:

    torchrun --nproc-per-node 2 tests/python/release/store_modes.py
"""

import torch
import torch.distributed as dist
import transformers
from release_jobs import DECODER, TOKENS, gradients
from store import save, text
from store_later import compressed, versions
from torch.nn.parallel import DistributedDataParallel

from seqsync.torch import Speeds, explain, parallelize, turns


def separate(model, own):
    """The first call runs whole. With so few FLOP/s, a split of the second one pays."""
    parallelize(model, per_rank_batches="separate", speeds=Speeds(flops=1e3))
    for _ in range(2):
        model.zero_grad()
        model(**own).loss.backward()


def joined(model, own):
    parallelize(model, per_rank_batches=True)
    model(**own).loss.backward()


def in_turns(model, own, cp_size=2):
    wrapped = DistributedDataParallel(model)
    for batch in turns(wrapped, own, cp_size=cp_size):
        wrapped(**batch).loss.backward()


def new_model():
    torch.manual_seed(0)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**DECODER, use_cache=False))


def pickle_after_turns(own, cp_size):
    """Unlike the variable, such a loop left its wrappers and its `cp_size` in the model."""
    model = new_model()
    in_turns(model, own, cp_size)
    return compressed(model)


def main():
    dist.init_process_group("gloo")
    weights = new_model().state_dict()
    batches = [text(2 * TOKENS), text(TOKENS // 2)]
    own = batches[dist.get_rank()]
    stored = {"versions": versions(), "weights": weights, "batches": batches}
    for mode in separate, joined, in_turns:
        model = new_model()
        mode(model, own)
        assert explain(model).split_calls
        stored[mode.__name__] = gradients(model)
    stored["pickles"] = {cp_size: pickle_after_turns(own, cp_size) for cp_size in (1, 2)}
    save(stored, "35152cdd_modes.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
