"""Random batches at real sizes pass through both passes on mock GPUs, without values.

The test therefore finds errors and hangs, but no wrong numbers. The draws aim at edge cases, such
as a rank without tokens. A failure prints the seed and its batch.

To try other seeds, give a range. Each then has up to 100 batches, and `-s` prints their counts:
SEQSYNC_TEST_SEEDS=100-119 pytest -s tests/python/gpu/random_batches -k test_a_launch
"""

import os
from collections import Counter
from unittest import mock

import mock_gpu
import pytest
import torch
from support.versions import needs

from gpu.random_batches import drawing, training
from seqsync.torch._kernels import fused

pytestmark = needs("torch", "2.16", "cuDNN for several sequences")

MEMORY_MIB = 1 << 19  # so that two ranks have room for a million tokens
SHARDS = 48  # of the seeds below
# The seeds, and some edges that each must reach.
SEEDS = {
    0: ["flash: one key"],
    1: ["cudnn: many segments"],
    2: ["joint"],
    6: ["efficient: one query", "efficient: one key", "efficient: many segments"],
    13: ["flash: many segments"],
    14: ["cudnn: one query", "flash: one query", "flash: one key"],
    15: ["no token"],
    60: ["flash: one head"],
    69: ["efficient: one query", "flash: one query"],
    73: ["cudnn: one head", "efficient: one head", "no kernel"],
}
# Under SEQSYNC_SPLIT, these have each kind of model, and three ranks. They have lines there too.
SEEDS_WITH_VARIABLE = [1, 5, 6, 10, 13]
SHARDS_WITH_VARIABLE = 16
LLAMA_PACKS = drawing.draw(541, shards=12)


def run(gpus, launch, folder, train=training.train):
    """Returns the counts of all ranks. A failure says what was drawn."""
    settings = mock_gpu.settings(
        without_values=True, capability=launch.capability, memory_mib=MEMORY_MIB
    )
    try:
        counts = gpus(train, launch, folder, workers=launch.ranks, nodes=launch.nodes, env=settings)
    except pytest.fail.Exception as error:
        steps = sorted({note.read_text() for note in folder.glob("rank-*")})
        message = "\n".join([str(error), f"seed {launch}", *steps])
    else:
        return sum(counts, Counter())
    pytest.fail(message, pytrace=False)


def given_seeds():
    first, _, last = os.environ.get("SEQSYNC_TEST_SEEDS", "").partition("-")
    return range(int(first), int(last or first) + 1) if first else ()


def cases():
    if seeds := given_seeds():
        drawn = [(drawing.draw(seed), []) for seed in seeds]
    else:
        drawn = [(drawing.draw(seed, SHARDS), edges) for seed, edges in SEEDS.items()]
    return [pytest.param(launch, edges, id=str(launch)) for launch, edges in drawn]


@pytest.mark.prerelease
@pytest.mark.parametrize("launch, edges", cases())
def test_a_launch_trains_on_its_batches(gpus, tmp_path, launch, edges):
    counts = run(gpus, launch, tmp_path)
    print(launch, dict(sorted(counts.items())))
    assert [edge for edge in edges if not counts[edge]] == []


def launches_with_variable():
    if seeds := given_seeds():
        return [drawing.draw_for_variable(seed) for seed in seeds]
    return [drawing.draw_for_variable(seed, SHARDS_WITH_VARIABLE) for seed in SEEDS_WITH_VARIABLE]


@pytest.mark.cases(
    prerelease=[
        "1,ranks=2,nodes=1,sm100",
        "5,ranks=2,nodes=2,sm90",
        "6,ranks=3,nodes=1,sm100",
        "13,ranks=2,nodes=1,sm90",
    ]
)
@pytest.mark.thorough
@pytest.mark.parametrize("launch", launches_with_variable(), ids=str)
def test_a_launch_trains_with_the_variable(gpus, tmp_path, launch):
    counts = run(gpus, launch, tmp_path, training.train_with_variable)
    print(launch, dict(sorted(counts.items())))
    assert counts["split calls"]


def test_packs_that_are_cut_next_to_an_end_train(gpus, tmp_path):
    counts = run(gpus, LLAMA_PACKS, tmp_path)
    assert counts["cudnn: one query"]


def train_with_any_stride_for_one_query(launch, folder):
    with mock.patch.object(fused, "dense", torch.Tensor.contiguous):
        return training.train(launch, folder)


@pytest.mark.prerelease
@pytest.mark.needs_mock("their findings")
def test_a_planted_fault_is_found_and_its_batch_is_shown(gpus, tmp_path):
    message = r"(?s)should be 1 for input_names::Stats.*seed 541,.*split='keys'.*Pack\(lengths=\["
    with pytest.raises(pytest.fail.Exception, match=message):
        run(gpus, LLAMA_PACKS, tmp_path, train_with_any_stride_for_one_query)
