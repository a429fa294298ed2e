"""Runs a recipe once, with a process for each mock GPU."""

import functools
import importlib
import os
import socket
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import mock_gpu
from dry_run import ranks, timeline
from suite.gpu_ranks import run_on_gpus
from support.split.variable import set_variable

from seqsync.torch._split.calls import fitting_facts
from whole_jobs import stand_ins
from whole_jobs.catalogue import RECIPES
from whole_jobs.observer import Observer, Phase
from whole_jobs.recipes import common

MEMORY_MIB = 1 << 20  # of a GPU: so much that every peak shows
LONGEST_INDEX = 400_000  # more than a run has tokens or patches, but less than large checksums have
# The libraries import these late, which would take each rank longer than its steps.
LATE_IMPORTS = (
    "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.runtime.zero.muon.muon_optimizer",
    "seqsync.integrations.split.session",
    "seqsync.integrations.split.trainer",
    "seqsync.integrations.split.wrappers",
    "transformers.models.qwen3.modeling_qwen3",
    "transformers.models.qwen3_vl.modeling_qwen3_vl",
    "transformers.models.qwen2_5_vl.modeling_qwen2_5_vl",
)


class Job(NamedTuple):
    name: str
    gpus: int
    is_split: bool
    length: int
    layers: int
    is_auto: bool = False
    memory_mib: int = MEMORY_MIB
    arguments: tuple[str, ...] = ()  # further ones of the recipe

    def __str__(self):
        kind = "auto" if self.is_auto else "split" if self.is_split else "plain"
        size = f"{self.length} {RECIPES[self.name].unit}, {self.layers} layers"
        return f"{self.name}, {kind} on {self.gpus}, {size}"


class Result(NamedTuple):
    phases: dict[str, Phase]  # each from the rank with the highest peak
    seconds: float  # estimated, of the last step
    reported_share: float | None  # the largest that `explain` gives on a rank

    @property
    def last_step(self):
        return self.phases[max(name for name in self.phases if name.startswith("step"))]

    @property
    def activations(self):
        """The last step's peak above the memory that is held between steps."""
        return self.last_step.peak - self.last_step.left


def run(job, logs=None, finds_holders=False):
    """Returns the job's `Result`."""
    by_rank = observe(job, functools.partial(Observer, job.is_split, finds_holders), logs)
    phases, steps, shares = zip(*by_rank, strict=True)
    return Result(
        {name: max((x[name] for x in phases), key=lambda x: x.peak) for name in phases[0]},
        max(rank.seconds for rank in timeline.replay(steps)),
        None if None in shares else max(shares),
    )


def observe(job, new_observer, logs=None):
    """Returns each rank's observations. Their output goes to a file in `logs`, if that is given."""
    module = f"whole_jobs.recipes.{RECIPES[job.name].module}"
    log = logs and Path(logs, "-".join(str(job).replace(",", "").split()) + ".log").resolve()
    with tempfile.TemporaryDirectory() as folder:
        arguments = job, module, folder, log, new_observer
        imports = module, *LATE_IMPORTS
        return run_on_gpus(
            _rank, *arguments, workers=job.gpus, env=_variables(job), imports=imports
        )


def _variables(job):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    return {
        **ranks.SETTINGS,
        **mock_gpu.settings(memory_mib=job.memory_mib, longest_index=LONGEST_INDEX),
        "LOCAL_WORLD_SIZE": str(job.gpus),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "TOKENIZERS_PARALLELISM": "false",
    }


def _rank(job, module, folder, log, new_observer):
    recipe = RECIPES[job.name]
    os.chdir(folder)
    if log:
        with log.open("a") as file:
            os.dup2(file.fileno(), sys.stdout.fileno())
            os.dup2(file.fileno(), sys.stderr.fileno())
    observer = common.log = new_observer()
    stand_ins.install()
    if job.is_split:
        if recipe.shards_weights:
            os.environ["SEQSYNC_SPLIT_CALLS"] = "all"
        fitting_facts.for_small_call = lambda _: 0  # A sample is long at real depth on a real GPU.
        set_variable("auto" if job.is_auto else job.gpus)
    sys.argv = [module, f"--length={job.length}", f"--layers={job.layers}", *recipe.arguments]
    sys.argv += job.arguments
    importlib.import_module(module).main()
    return observer.close()
