"""Extends runs with few layers to the real depth, and to the length that fills a GPU.

The peak of each phase is taken to be linear in the depth and in the length. `--check` tests that.
A split job costs the square of its GPUs, since each rank computes in every turn. So it runs at
one size on 4 GPUs, and the figures for 8 follow from those for 2 and 4.
"""

import functools
import math
from typing import NamedTuple

from whole_jobs.catalogue import RECIPES
from whole_jobs.jobs import Job, Result

MOST_GPUS = 4  # on which jobs run
GPU_MIB = 81559 - 800  # an H100, less a CUDA context, which the mock lacks
USABLE_BYTES = 0.95 * GPU_MIB * 2**20  # the rest is for the script's NCCL and the allocator's gaps


class Line(NamedTuple):
    """A phase's peak in bytes, as a function of the length."""

    fixed: float
    slope: float

    def longest(self, room):
        if self.fixed > room:
            return 0
        return (room - self.fixed) / self.slope if self.slope > 0 else math.inf


class Figures(NamedTuple):
    """The peak of each phase, and the collectives and the time of the last step."""

    peaks: dict[str, float]
    collectives: float
    seconds: float


def _on_8_gpus(on_2, on_4):
    """Extrapolates a run. A figure that has fallen is linear in 1/N, and any other one in N."""

    def further(first, second):
        return second + (second - first) * (0.5 if second < first else 2)

    phases = {
        name: phase._replace(
            peak=further(on_2.phases[name].peak, phase.peak),
            left=further(on_2.phases[name].left, phase.left),
            collectives=further(on_2.phases[name].collectives, phase.collectives),
            nccl=further(on_2.phases[name].nccl, phase.nccl),
        )
        for name, phase in on_4.phases.items()
    }
    return Result(phases, further(on_2.seconds, on_4.seconds), reported_share=None)


class Scaling:
    """The figures of one recipe. It calls `run(job)` once for each job that they need."""

    def __init__(self, name, run):
        self.name = name
        self.recipe = RECIPES[name]
        self._run = functools.cache(run)

    def result(self, gpus, is_split, length=None, layers=None):
        """Returns a run, by default at the recipe's length and its smaller depth."""
        if not (is_split or self.recipe.shards_weights):
            gpus = min(gpus, 2)  # more replicas change nothing on a GPU
        size = length or self.recipe.length, layers or self.recipe.depths[0]
        if gpus > MOST_GPUS:
            return _on_8_gpus(self.result(2, is_split, *size), self.result(4, is_split, *size))
        return self._run(Job(self.name, gpus, is_split, *size))

    def figures(self, gpus, is_split, length=None):
        """Returns the figures at the real depth."""
        result = self.result(gpus, is_split, length)
        if is_split and (gpus > 2 or length):
            layer = self._layer_from_2_gpus(gpus, length or self.recipe.length)
        else:
            layer = self._layer(gpus, is_split, length)
        missing = self.recipe.layers - self.recipe.depths[0]
        return Figures(
            {name: x.peak + missing * layer.peaks[name] for name, x in result.phases.items()},
            result.last_step.collectives + missing * layer.collectives,
            result.seconds + missing * layer.seconds,
        )

    def _layer(self, gpus, is_split, length=None):
        """Returns what one layer adds."""
        few, more = self.recipe.depths
        low, high = (self.result(gpus, is_split, length, layers) for layers in (few, more))

        def added(before, after):
            return max(after - before, 0) / (more - few)

        def added_bytes(before, after):
            # With few layers, the peak of loading may come before all weights exist.
            return max(added(before.peak, after.peak), added(before.left, after.left))

        return Figures(
            {name: added_bytes(x, high.phases[name]) for name, x in low.phases.items()},
            added(low.last_step.collectives, high.last_step.collectives),
            added(low.seconds, high.seconds),
        )

    def _layer_from_2_gpus(self, gpus, length):
        """Divides the bytes that 2 GPUs halve among `gpus`. A layer's other bytes stay whole."""
        plain_on_2, split_on_2 = self._layer(2, False), self._layer(2, True)
        peaks = {}
        for name, plain in self._layer(gpus, False, length).peaks.items():
            saved = plain_on_2.peaks[name] - split_on_2.peaks[name]
            saved *= length / self.recipe.length
            if saved > 0:
                saved *= 2 * (1 - 1 / gpus)
            peaks[name] = max(plain - saved, plain / gpus)
        return Figures(peaks, split_on_2.collectives * gpus / 2, split_on_2.seconds)

    def longest(self, gpus, is_split):
        """Returns the longest sample that fits in all phases, and the phase that limits it."""
        plain = self.result(gpus, False).phases
        own = self.result(gpus, is_split).phases
        lengths = []
        for name, line in self.lines(gpus, is_split).items():
            of_seqsync = own[name].nccl - plain[name].nccl
            lengths.append((line.longest(USABLE_BYTES - of_seqsync), name))
        return min(lengths)

    def lines(self, gpus, is_split):
        if is_split and gpus > 2:
            return self._lines_from_one_length(gpus)
        length = self.recipe.length
        shorter = self.figures(gpus, is_split, length // 2).peaks
        lines = {}
        for name, peak in self.figures(gpus, is_split).peaks.items():
            slope = (peak - shorter[name]) / (length - length // 2)
            lines[name] = Line(peak - slope * length, slope)
        return lines

    def _lines_from_one_length(self, gpus):
        """Takes seqsync's fixed bytes from 2 GPUs.

        A short shard may hide below a fixed peak. So no slope is less than an even split of that
        on 2 GPUs.
        """
        plain = self.lines(gpus, False)
        plain_on_2, split_on_2 = self.lines(2, False), self.lines(2, True)
        lines = {}
        for name, peak in self.figures(gpus, True).peaks.items():
            fixed = plain[name].fixed + split_on_2[name].fixed - plain_on_2[name].fixed
            slope = (peak - fixed) / self.recipe.length
            lines[name] = Line(fixed, max(slope, split_on_2[name].slope * 2 / gpus))
        return lines
