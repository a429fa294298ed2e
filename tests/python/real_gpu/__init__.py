"""The tests of `deploy/test gpu`, which `pytest --real-gpus` selects.

That option also gives real GPUs to the tests that otherwise get mock ones.

    plugin.py   finds the GPUs, selects and orders the tests, and writes the report
    site/       lets ranks that share a GPU use NCCL
    models.py   models whose kernels the mock lacks
"""

import json
import os
import runpy
from pathlib import Path

import pytest

VARIABLE = "REAL_GPUS"  # has the result of `found`, in every process of such a run
SITE = Path(__file__).with_name("site")


def found():
    """Returns each GPU's UUID by its name in CUDA_VISIBLE_DEVICES, or none without the option."""
    return json.loads(os.environ.get(VARIABLE, "{}"))


def variables_for_launcher(ranks):
    """Returns those of ranks that choose their GPU by LOCAL_RANK, modulo the number of GPUs."""
    site = str(SITE) if ranks > len(found()) else None
    return {
        "CUDA_VISIBLE_DEVICES": ",".join(list(found())[:ranks]),
        "PYTHONPATH": os.pathsep.join(filter(None, [site, os.environ.get("PYTHONPATH")])),
    }


def variables_for_helpers(ranks):
    """Returns those of a script under `single`, which takes each visible name for another GPU.

    If there are too few GPUs, prefixes of their UUIDs serve as further names.
    """
    prefixes = [uuid[: len(uuid) - cut] for cut in range(ranks) for uuid in found().values()]
    names = [*found(), *prefixes][:ranks]
    return variables_for_launcher(ranks) | {"CUDA_VISIBLE_DEVICES": ",".join(names)}


def share_gpus():
    """Does for a forked rank what site/ does for a new process."""
    runpy.run_path(str(SITE / "sitecustomize.py"))


def skip_for_mock(need):
    pytest.skip(f"it needs the mock GPUs, for {need}")


def skip_if_mock_is_set(variables):
    """Real GPUs would ignore a setting of the mock, and the test might then pass for nothing."""
    if names := sorted(name for name in variables if name.startswith("MOCK_GPU_")):
        skip_for_mock(" and ".join(names))
