"""Writes 5f1cce2.pt. Run it with the package of commit 5f1cce2, never a later one:

    seqctl run -n 1 -w 2 -- python tests/python/release/store_5f1cce2.py

Between them, its jobs have every name that this release puts into a pickled model. The other
packages are those of tests/python/constraints.txt.
"""

import io
import zlib

import torch
import transformers
from release_jobs import FOLDER, STEPS, TOKENS, parameters, sgd, train
from store import bloom, llama, save
from torch import nn

from seqsync.torch import parallelize


def plain():
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
    return {"model": parallelize(model)}, lambda: {"input": torch.randn(1, TOKENS, 4)}


def mmdit():
    """A model of a3e76d3 that this release stores again has names of both."""
    job = torch.load(FOLDER / "mmdit.pt", weights_only=False)
    return job, lambda: {"img": torch.randn(1, TOKENS, 4)}


def compressed(job):
    """The pickle as a tensor of bytes, so that a test can load one job without the others."""
    file = io.BytesIO()
    torch.save(job, file)
    return torch.frombuffer(bytearray(zlib.compress(file.getvalue())), dtype=torch.uint8)


def main():
    libraries = torch, transformers
    stored = {"versions": {x.__name__: x.__version__.partition("+")[0] for x in libraries}}
    for build in llama, bloom, plain, mmdit:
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
    save(stored, "5f1cce2.pt")


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
