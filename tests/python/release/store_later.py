"""Writes COMMIT.pt for a release after a3e76d3. Run it with the package of that commit:

    seqctl run -n 1 -w 2 -- python tests/python/release/store_later.py 022cc5ab

Between them, the jobs have every name that the release puts into a pickled model. The other
packages are those of tests/python/constraints.txt. Only releases up to 35152cdd have the option
`per_rank_batches`, which `bloom` and `separate` pass.
"""

import io
import sys
import zlib

import torch
import transformers
from release_jobs import DECODER, FOLDER, STEPS, TOKENS, parameters, sgd, train
from store import bloom, llama, save, text
from torch import nn

from seqsync.torch import parallelize


def plain():
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
    return {"model": parallelize(model)}, lambda: {"input": torch.randn(1, TOKENS, 4)}


def mmdit():
    """A model of a3e76d3 that this release stores again has names of both."""
    job = torch.load(FOLDER / "mmdit.pt", weights_only=False)
    return job, lambda: {"img": torch.randn(1, TOKENS, 4)}


def checkpointed():
    job, draw = llama()
    job["model"].gradient_checkpointing_enable()
    job["model"].disable_input_require_grads()  # its hook is a closure, which does not pickle
    return job, draw


def tiled():
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**DECODER))
    return {"model": parallelize(model, tile_tokens=4, keep_attention=True)}, text


def separate():
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**DECODER))
    parallelize(model, per_rank_batches="separate")
    return {"model": model}, lambda: [text(TOKENS - 4), text(4)]


JOBS = {
    "5f1cce2": (llama, bloom, plain, mmdit),
    "022cc5ab": (llama, bloom, plain, mmdit, checkpointed, separate),
    "a165be47": (llama, bloom, plain, mmdit, checkpointed, separate),
    "07dc2b9a": (llama, bloom, plain, mmdit, checkpointed, separate),
    "dedd0721": (llama, bloom, plain, mmdit, checkpointed, separate),
    "0887eb71": (llama, bloom, plain, mmdit, checkpointed, separate),
    "8836ae37": (llama, bloom, plain, mmdit, checkpointed, separate),
    "35152cdd": (llama, bloom, plain, mmdit, checkpointed, separate, tiled),
}


def compressed(job):
    """The pickle as a tensor of bytes, so that a test can load one job without the others."""
    file = io.BytesIO()
    torch.save(job, file)
    return torch.frombuffer(bytearray(zlib.compress(file.getvalue())), dtype=torch.uint8)


def versions():
    return {x.__name__: x.__version__.partition("+")[0] for x in (torch, transformers)}


def main(release):
    stored = {"versions": versions()}
    for build in JOBS[release]:
        torch.manual_seed(0)
        job, draw = build()
        job["optimizer"] = sgd(job["model"])
        train(job, [draw() for _ in range(STEPS)])
        pickled = compressed(job)
        batches = [draw() for _ in range(STEPS)]
        stored[build.__name__] = {
            "pickle": pickled,
            "batches": batches,
            "losses": train(job, batches),
            "parameters": parameters(job["model"]),
        }
    save(stored, f"{release}.pt")


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(sys.argv[1])
