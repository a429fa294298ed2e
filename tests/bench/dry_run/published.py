"""Estimates runs that others have measured on H100s, to show the error of the assumed rates.

The runs were chosen before they were estimated. Do not tune the rates to them, or the errors would
say nothing about other runs. README.md has the sources.
"""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import mock_gpu
import torch
import transformers
from result_rows import exact_row

from dry_run import host, models, operations, ranks
from dry_run.figures import Figures
from dry_run.ranks import Job, Run


@dataclasses.dataclass
class Mpt:
    """MPT-7B, as a GPT-2 with the same parameters. A batch is a number of samples."""

    tokens: int
    layers: int = 32

    def build(self, layers):
        config = transformers.GPT2Config(
            vocab_size=50368,
            n_positions=self.tokens,
            n_embd=4096,
            n_layer=layers,
            n_head=32,
            activation_function="gelu",
            resid_pdrop=0.0,
            embd_pdrop=0.0,
            attn_pdrop=0.0,
            use_cache=False,
        )
        model = transformers.GPT2LMHeadModel(config)
        return model, model.transformer.h

    @staticmethod
    def enable_checkpoints(model):
        model.activation_checkpointing_enable()

    def script(self, model, samples):
        ids = torch.ones(samples, self.tokens, dtype=torch.long).cuda()
        return lambda: model(ids, labels=ids).loss


def _denoise(job: Job) -> Run:
    model, blocks, _ = ranks.build(job)
    script = job.model.with_ulysses(model) if job.ulysses_ranks else job.model.script
    if job.has_fsdp:
        ranks.shard_weights(model, blocks)
    steps = []
    for batch in job.batches:
        forward = script(model, batch)
        torch.cuda.synchronize()
        with torch.no_grad(), mock_gpu.tracing() as trace:
            forward()
        steps.append(operations.of_trace(trace.launches))
    return Run(steps[job.warm_up :])


class Measurement(NamedTuple):
    title: str
    seconds: float
    calls: int  # of the model in that time
    on_rank: Callable[[Job], Run]
    job: Job


def _hunyuan_video(gpus: int, seconds: float) -> Measurement:
    ulysses_ranks = gpus if gpus > 1 else None
    job = Job(
        models.HunyuanVideo(), [33, 33], gpus, ulysses_ranks, has_fsdp=False, depth=20, warm_up=1
    )
    return Measurement("HunyuanVideo, a video of 129 frames", seconds, 50, _denoise, job)


MEASUREMENTS = {
    "mpt-64k": Measurement(
        "MPT-7B, a step with samples of 64k",
        2**20 / 15654,  # the tokens of a step, over those of a second
        2,
        ranks.train_plain,
        Job(Mpt(65536), [1, 1], 8, depth=3, warm_up=1),
    ),
    "mpt-8k": Measurement(
        "MPT-7B, a step with samples of 8k",
        2**20 / 55481,
        2,
        ranks.train_plain,
        Job(Mpt(8192), [8, 8], 8, depth=3, warm_up=1),
    ),
    "wan-video": Measurement(
        "Wan 2.2, a video of 81 frames",
        250.7,
        2 * 40,  # with and without the prompt
        _denoise,
        Job(models.Wan(), [21, 21], 8, ulysses_ranks=8, depth=3, warm_up=1),
    ),
    "hunyuan-video": _hunyuan_video(1, 1904.08),
    "hunyuan-video-2": _hunyuan_video(2, 925.04),
    "hunyuan-video-4": _hunyuan_video(4, 514.08),
    "hunyuan-video-8": _hunyuan_video(8, 337.58),
}
MOST_CHANGE = 0.03
# The estimates in the manual, by job and unit. No measured time enters them.
RECORDED = {
    "trl-8b": {"s": 364, "GB": 55.0},
    "trl-0.6b": {"s": 137, "GB": 20.0},
    "mpt-64k": {"s": 43.9},
    "mpt-8k": {"s": 15.1},
    "wan-video": {"s": 177},
    "hunyuan-video": {"s": 1633},
    "hunyuan-video-2": {"s": 832},
    "hunyuan-video-4": {"s": 418},
    "hunyuan-video-8": {"s": 211},
}


def error_rows(name: str, title: str, estimated: float, measured: float, unit: str) -> list[dict]:
    """Returns an estimate beside its measurement. The last row fails if the manual is outdated."""
    change = abs(estimated / RECORDED[name][unit] - 1)
    return [
        exact_row(f"{title}, published", measured, unit),
        exact_row(f"{title}, estimated", estimated, unit),
        exact_row(f"{title}, error", 100 * (estimated / measured - 1), "%"),
        exact_row(f"{title}, change from the manual", change, "relative", MOST_CHANGE),
    ]


def run(name: str) -> list[dict]:
    """Returns the rows of a measurement. Attention has the rate of FlashAttention 2."""
    title, measured, calls, on_rank, job = MEASUREMENTS[name]
    seconds = Figures(job, ranks.run(job, train=on_rank)).seconds(
        lambda step: host.evenly(operations.with_kernel(operations.without_plans(step), "flash"))
    )
    return error_rows(name, f"{name}: {title}", calls * seconds, measured, "s")
