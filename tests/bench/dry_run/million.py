"""TRL's recipe for a million tokens on 8 GPUs, with its own context parallelism and with seqsync.

`SFTTrainer` itself runs, with FSDP2 and offloaded checkpoints. README.md has the sources.
"""

import contextlib
import dataclasses
import functools
import os
import tempfile
from collections.abc import Iterator
from typing import NamedTuple
from unittest import mock

import mock_gpu
import torch
import transformers
from accelerate import ParallelismConfig
from datasets import Dataset
from result_rows import TimeTarget, exact_row
from support.split.variable import set_variable
from trl import SFTConfig, SFTTrainer
from whole_jobs import stand_ins
from whole_jobs.recipes import common, language

from dry_run import host, operations, ranks, turns, workloads
from dry_run.figures import Figures
from dry_run.published import error_rows
from dry_run.ranks import Job, Run
from seqsync.torch._models.call.cost import AssumedTransformer
from seqsync.torch._split.prediction import planner

TOKENS = 2**20
GPUS = 8
STATE_BYTES = 16  # of a parameter: weight, gradient and Adam's two moments, in f32


@dataclasses.dataclass(frozen=True)
class Qwen:
    """Qwen3, with the step and the peak that TRL has published for it."""

    title: str
    layers: int
    width: int
    mlp_width: int
    heads: int
    has_tied_head: bool
    seconds: float
    gigabytes: float

    def build(self, layers: int) -> transformers.Qwen3ForCausalLM:
        sizes = language.SIZES | {
            "hidden_size": self.width,
            "intermediate_size": self.mlp_width,
            "num_attention_heads": self.heads,
            "tie_word_embeddings": self.has_tied_head,
        }
        config = transformers.Qwen3Config(num_hidden_layers=layers, use_cache=False, **sizes)
        with common.on_gpu():
            return transformers.Qwen3ForCausalLM(config)


SMALL = Qwen("Qwen3-0.6B", 28, 1024, 3072, 16, True, seconds=137, gigabytes=27.9)
LARGE = Qwen("Qwen3-8B", 36, 4096, 12288, 32, False, seconds=380, gigabytes=56.2)


class Estimate(NamedTuple):
    seconds: float  # for each sequence
    gigabytes: float


class LastStep(transformers.TrainerCallback):
    """Records the operations of the last step, and its peak."""

    def __init__(self) -> None:
        self.operations: list[operations.Operation] = []
        self.peak = 0
        self._tracing = contextlib.ExitStack()
        self._trace = None

    def on_step_begin(self, _arguments, state, *_, **__) -> None:
        if state.global_step == state.max_steps - 1:
            torch.cuda.synchronize()
            torch.cuda.reset_peak_memory_stats()
            self._trace = self._tracing.enter_context(mock_gpu.tracing())

    def on_step_end(self, *_, **__) -> None:
        if self._trace:
            self._tracing.close()
            self.peak = torch.cuda.max_memory_allocated()
            self.operations = host.evenly(operations.of_trace(self._trace.launches))


def _trainer(model: torch.nn.Module, job: Job, folder: str, is_split: bool) -> SFTTrainer:
    ids = [language.document(tokens).int().numpy() for step in job.batches for tokens in step]
    config = SFTConfig(
        output_dir=folder,
        bf16=True,
        per_device_train_batch_size=1,
        pad_to_multiple_of=16,
        activation_checkpointing_kwargs={"offload": True},
        fsdp=True,
        fsdp_config={"fsdp_version": 2},
        parallelism_config=None if is_split else ParallelismConfig(cp_size=GPUS),
        max_steps=len(job.batches),
        max_length=None,
        train_sampling_strategy="sequential",
        dataset_kwargs={"skip_prepare_dataset": True},
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    data = Dataset.from_dict({"input_ids": ids, "labels": ids})
    return SFTTrainer(model, config, train_dataset=data, processing_class=language.tokenizer())


@contextlib.contextmanager
def _planned_as_whole(job: Job, model: torch.nn.Module, all_parameters: int) -> Iterator[None]:
    """Has seqsync plan its turns, too, as it would for all layers."""
    transformer = AssumedTransformer.like(model)._replace(weights=all_parameters)
    with (
        turns.without_checks_of_operands(),
        ranks.planned_as_whole(job, model, all_parameters),
        mock.patch.object(AssumedTransformer, "like", lambda _: transformer),
        mock.patch.object(planner, "_bytes_of_pass", lambda _: 3 * 2 * all_parameters),
    ):
        yield


def _train(is_split: bool, job: Job) -> Run:
    # accelerate demands an address, but finds the process group and never uses it.
    os.environ.update(LOCAL_WORLD_SIZE=str(GPUS), MASTER_ADDR="127.0.0.1", MASTER_PORT="1")
    os.environ.update(mock_gpu.settings(longest_index=TOKENS + 1))
    stand_ins.install()
    last_step = LastStep()
    if is_split:
        os.environ["SEQSYNC_KEEP_ATTENTION"] = "1"
        set_variable(GPUS)
    model = job.model.build(job.depth)
    operations.mark_layers(model.model.layers)
    left_out = ranks.parameters(model.model.layers[0]) * (job.model.layers - job.depth)
    with (
        tempfile.TemporaryDirectory() as folder,
        _planned_as_whole(job, model, ranks.parameters(model) + left_out),
    ):
        trainer = _trainer(model, job, folder, is_split)
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.add_callback(last_step)
        trainer.train()
    return Run([last_step.operations], allocated=last_step.peak + STATE_BYTES * left_out // GPUS)


@functools.cache
def _estimate(model: Qwen, is_split: bool) -> Estimate:
    """Runs short steps as a warm-up, and then one with sequences of a million tokens.

    Under the variable, two ranks have such a sequence, since further turns repeat the second.
    """
    if is_split:
        first = workloads.one_long(16384, 16)
        steps = [first, first, [TOKENS] * 2 + [16] * (GPUS - 2)]
    else:
        steps = [[16384], [TOKENS]]
    job = Job(model, steps, GPUS, depth=3)
    figures = Figures(job, ranks.run(job, train=functools.partial(_train, is_split)))
    seconds = figures.seconds(operations.without_plans)  # which a run builds only once
    return Estimate(seconds / steps[-1].count(TOKENS), figures.most_bytes("allocated") / 1e9)


def run(name: str) -> Iterator[dict]:
    """Returns the rows of `trl-0.6b`, `trl-8b` or `million`."""
    model = SMALL if name == "trl-0.6b" else LARGE
    title = f"{name}: {model.title}"
    peer = _estimate(model, is_split=False)
    if name != "million":
        yield from error_rows(name, f"{title}, step", peer.seconds, model.seconds, "s")
        yield from error_rows(name, f"{title}, peak", peer.gigabytes, model.gigabytes, "GB")
        return
    own = _estimate(model, is_split=True)
    yield exact_row(f"{title}, estimated time for a sequence", own.seconds, "s")
    target = TimeTarget(0.85)
    yield exact_row(f"{title}, over TRL's estimate", own.seconds / peer.seconds, "ratio", target)
    yield exact_row(f"{title}, peak", own.gigabytes, "GB", 56)
