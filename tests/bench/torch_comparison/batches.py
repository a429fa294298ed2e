"""The batches of the comparison. Each is the list of the token counts of its samples."""

import random
import re
from pathlib import Path

PACK_TOKENS, CLIP_TOKENS = 12288, 8192
FRAME_TOKENS, FRAMES = 256, (1, 1, 2, 4, 8, 16, 24)
SEEDS = 1, 2, 3
# Half images, half the latent frames of Open-Sora 2.0's buckets of 17 to 81 frames at 256 pixels.
OWN_FRAMES = 1, 1, 1, 1, 1, 5, 9, 13, 17, 21
# DDP's estimate of the work of n tokens is n * (n + DENSE_WORK).
DENSE_WORK = 3600


def _fill(total, draw):
    """Only the last sample is cut to fit."""
    lengths = []
    while sum(lengths) < total:
        lengths.append(min(draw(), total - sum(lengths)))
    return lengths


def packs(seed, count=4):
    """Documents with the lengths of the planner's benchmark."""
    source = (Path(__file__).parents[1] / "bench_plan_data.c").read_text()
    table = source.partition("built_in_bins[] = {")[2].partition("};")[0]
    bins = re.findall(r"\{(\d+), (\d+), ([\d.]+)\}", table)
    rng, weights = random.Random(seed), [float(weight) for *_, weight in bins]

    def draw():
        least, most, _ = rng.choices(bins, weights)[0]
        return rng.randint(int(least), int(most))

    return [_fill(PACK_TOKENS, draw) for _ in range(count)]


def clips(seed, count=2):
    rng = random.Random(seed)
    return [_fill(CLIP_TOKENS, lambda: FRAME_TOKENS * rng.choice(FRAMES)) for _ in range(count)]


def own_clips(ranks, count):
    """In each batch, every rank draws one clip."""
    streams = [random.Random(rank) for rank in range(ranks)]
    return [[FRAME_TOKENS * rng.choice(OWN_FRAMES) for rng in streams] for _ in range(count)]


def deal(lengths, ranks):
    """The samples of each rank: the longest first, each to the rank with the least load."""
    loads, dealt = [0] * ranks, [[] for _ in range(ranks)]
    for index in sorted(range(len(lengths)), key=lambda i: -lengths[i]):
        rank = loads.index(min(loads))
        loads[rank] += lengths[index] * (lengths[index] + DENSE_WORK)
        dealt[rank].append(index)
    return dealt
