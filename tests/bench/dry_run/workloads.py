"""The batches and the targets of the jobs in turns.py.

An epoch has too many steps to run, so they are grouped by their longest batch, and a median step
of each group stands for it.
"""

import bisect
import dataclasses
import functools
import random
from typing import NamedTuple

import torch
from result_rows import Target, TimeTarget

from dry_run import models

K = 1024
GROUP = 8
EPOCH_STEPS = 4000
LONGEST_INDEX = 140_000  # more than a batch has tokens, but less than large checksums have
# The histogram of MagiAttention's benchmark: the most tokens of each bin, and its percentage.
DOCUMENTS = {
    **{10: 0.22, 50: 2.91, 100: 5.2, 200: 10.23, 500: 28.19, K: 24.64, 2 * K: 15.65, 4 * K: 7.34},
    **{8 * K: 3.05, 16 * K: 1.29, 32 * K: 0.85, 64 * K: 0.14, 128 * K: 0.17, 192 * K: 0.14},
}
# The tokens of the buckets in Open-Sora 2.0's second stage: up to 33 latent frames of two sizes.
CLIPS = [n * side**2 for side in (16, 48) for n in range(1, 34) if (n, side) != (18, 16)]

Step = tuple[int, ...]  # the tokens of each rank's sample
Steps = list[tuple[float, Step]]  # each with its weight


@dataclasses.dataclass(unsafe_hash=True)
class Documents(models.Llama):
    def script(self, model, tokens):
        return super().script(model, [[tokens]])

    def with_ulysses(self, model):
        script = super().with_ulysses(model)
        return lambda model, tokens: script(model, [[tokens]])


@dataclasses.dataclass(unsafe_hash=True)
class Clips(models.Wan):
    frame: tuple[int, int] = (16, 16)  # A larger frame counts as several of these.

    def script(self, model, tokens):
        frames, _ = self.longest_batch(tokens)
        return super().script(model, frames)


SMALL_WAN = Clips(layers=30, heads=12, mlp_width=8960)  # 1.3B


class _Block(torch.nn.Module):
    def __init__(self, width):
        super().__init__()
        self.qkv = torch.nn.Sequential(torch.nn.LayerNorm(width), torch.nn.Linear(width, 3 * width))
        self.out = torch.nn.Linear(width, width)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        y = torch.nn.functional.scaled_dot_product_attention(q, k, v)
        return x + self.out(y.transpose(1, 2).flatten(2)).tanh()


class _Recurrent(torch.nn.Module):
    def __init__(self, layers, width):
        super().__init__()
        self.blocks = torch.nn.ModuleList(_Block(width) for _ in range(layers))

    def forward(self, clip):
        memory = 0
        for frame in clip.unbind(1):
            memory = memory + frame
            for block in self.blocks:
                memory = block(memory)
        return memory


@dataclasses.dataclass
class Tracker:
    """Runs narrow layers for one frame after another, as SAM 2 does. A batch is a frame's size."""

    layers: int = 3
    objects: int = 16  # the samples of a batch
    frames: int = 16
    width: int = 256

    def build(self, layers):
        model = _Recurrent(layers, self.width)
        return model, model.blocks

    def script(self, model, tokens):
        clip = models.zeros(self.objects, self.frames, tokens, self.width)
        return lambda: model(clip).float().square().mean()


class Row(NamedTuple):
    title: str
    target: TimeTarget | None  # over the plain run
    steps: Steps
    sorted_steps: Steps = ()  # of the same epoch, with samples of neighbouring lengths
    over_ulysses: TimeTarget | None = None  # which runs if there are sorted steps


class Comparison(NamedTuple):
    model: Documents | Clips | Tracker
    split: str  # the value of the variable
    first: Step  # of the warm-up
    rows: list[Row]
    has_fsdp: bool = True  # or else a LoRA under DDP
    has_checkpoints: bool = True
    peak: Target | None = None  # of the earlier steps, over that of the last


def draw_document(draw, longest):
    ends = list(DOCUMENTS)
    (number,) = draw.choices(range(len(ends)), DOCUMENTS.values())
    return min(draw.randint(ends[number - 1] + 1 if number else 2, ends[number]), longest)


def epoch(draw_sample, bounds):
    """Returns the `Steps` of the drawn order, and those of the sorted one."""
    draw = random.Random(0)
    samples = [draw_sample(draw) for _ in range(GROUP * EPOCH_STEPS)]
    return _grouped(samples, bounds), _grouped(sorted(samples), bounds)


def _grouped(samples, bounds):
    """Returns a step for each range of the longest batch between `bounds`, the shortest first."""
    steps = [tuple(samples[start : start + GROUP]) for start in range(0, len(samples), GROUP)]
    groups = [[] for _ in range(len(bounds) + 1)]
    for step in sorted(steps, key=max):
        groups[bisect.bisect_left(bounds, max(step))].append(step)
    return [(len(x) / EPOCH_STEPS, _median_step(x)) for x in groups if x]


def _median_step(steps):
    """Of the middle tenth, returns the step with the median of all ranks' tokens."""
    middle, reach = len(steps) // 2, len(steps) // 20
    return sorted(steps[middle - reach : middle + reach + 1], key=sum)[reach]


def equal(tokens, count=GROUP):
    return [(1, (tokens,) * count)]


def one_long(long, short, count=GROUP):
    """Returns a step in which only the first rank of each group has a long batch."""
    return tuple(short if rank % GROUP else long for rank in range(count))


@functools.cache
def jobs():
    """Returns the `Comparison` of each name."""
    bounds = 2 * K, 4 * K, 16 * K, 32 * K, 64 * K
    documents = epoch(functools.partial(draw_document, longest=128 * K), bounds)
    short_documents = epoch(functools.partial(draw_document, longest=8 * K), bounds)
    clips = epoch(lambda draw: draw.choice(CLIPS), (16 * K, 48 * K, 64 * K))
    llama = Documents()
    first_clips = one_long(max(CLIPS), min(CLIPS))
    short = "batches of 8k after one of 128k"
    short_target = TimeTarget(1.02)
    over_ulysses = TimeTarget(0.5)
    with_auto = [
        Row("documents, short steps first", TimeTarget(0.45), *documents, over_ulysses),
        Row("documents after one of 128k", TimeTarget(0.45), *documents, over_ulysses),
        Row("documents up to 8k", TimeTarget(1.03), *short_documents),
        Row("equal batches of 32k", TimeTarget(1.03), equal(32 * K)),
    ]
    with_8 = [
        Row("documents, short steps first", TimeTarget(0.7), *documents),
        Row(short, short_target, [(0, one_long(128 * K, 8 * K)), *equal(8 * K)]),
        Row("documents after one of 128k", TimeTarget(0.7), *documents),
        Row("equal batches of 128k", TimeTarget(1.05), equal(128 * K)),
    ]
    of_wan = Row("Wan 14B, mixed clips", TimeTarget(0.43), *clips, over_ulysses)
    of_small_wan = Row("Wan 1.3B, mixed clips", TimeTarget(0.55), *clips, over_ulysses)
    on_two_nodes = Row(f"{short}, two nodes", short_target, equal(8 * K, 16))
    large_frames = one_long(8 * K, 2 * K, 4)
    small = "many small operators, one large clip"
    trackers = {
        split: Comparison(
            Tracker(), split, large_frames, [Row(small, target, [(1, large_frames)])], False, False
        )
        for split, target in {"auto": TimeTarget(1.03), "4": None}.items()
    }
    return {
        "turns-tracker": trackers["auto"],
        "turns-tracker-4": trackers["4"],
        "turns-auto": Comparison(llama, "auto", one_long(K, 16), with_auto),
        "turns-wan": Comparison(Clips(), "auto", first_clips, [of_wan]),
        "turns-small-wan": Comparison(SMALL_WAN, "auto", first_clips, [of_small_wan]),
        "turns-8": Comparison(llama, "8", one_long(K, 16), with_8, peak=Target(1.02, 0.979)),
        "turns-16": Comparison(llama, "8", one_long(128 * K, 8 * K, 16), [on_two_nodes]),
    }
