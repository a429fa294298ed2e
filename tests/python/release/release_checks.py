"""Opens what a release has stored, and checks that its jobs go on as they did."""

import importlib.metadata
import io
import zlib

import pytest
import torch
from packaging.version import Version
from release_jobs import FOLDER, TOKENS, parameters
from support.parity import assert_close

import seqsync.torch

# For each release, the file that says how its jobs went on.
CONTINUED = {
    "a3e76d3": "continued.pt",
    "5f1cce2": "5f1cce2.pt",
    "022cc5ab": "022cc5ab.pt",
    "a165be47": "a165be47.pt",
    "07dc2b9a": "07dc2b9a.pt",
    "dedd0721": "dedd0721.pt",
    "0887eb71": "0887eb71.pt",
    "8836ae37": "8836ae37.pt",
    "35152cdd": "35152cdd.pt",
}


def numbers(name):
    return torch.load(FOLDER / name, weights_only=True)


def decompressed(tensor):
    compressed = bytes(tensor.tolist())
    return torch.load(io.BytesIO(zlib.decompress(compressed)), weights_only=False)


def unpickled(release, name):
    if release == "a3e76d3":
        return torch.load(FOLDER / f"{name}.pt", weights_only=False)
    return decompressed(numbers(CONTINUED[release])[name]["pickle"])


def count_rows(module):
    """A list that gets the number of this rank's tokens in each call."""
    rows = []
    module.register_forward_hook(
        lambda _, args, out: rows.append(seqsync.torch.local_part(out).shape[:-1].numel())
    )
    return rows


def assert_continues(model, losses, expected):
    assert_close(torch.tensor(losses), torch.tensor(expected["losses"]))
    assert_close(parameters(model), expected["parameters"])


def assert_split(rows):
    assert sum(rows) == TOKENS and min(rows) >= TOKENS // 4, rows


def skip_with_older_libraries(release):
    for library, version in numbers(CONTINUED[release])["versions"].items():
        if Version(importlib.metadata.version(library)) < Version(version):
            pytest.skip(f"the pickles hold objects of {library} {version}; this one is older")
