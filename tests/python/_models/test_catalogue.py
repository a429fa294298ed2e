"""`parallelize` on a sample of the models of tests/bench/models, against one process."""

import os

import pytest
from model_sweep import catalogue, measure
from support.models.catalogue import CASES
from support.parity import TOLERANCE


def runs(names, padded):
    """Each case split, and this rank's turn of them whole."""
    turn = names[int(os.environ["RANK"]) :: int(os.environ["WORLD_SIZE"])]
    whole = {name: measure.whole(name, padded) for name in turn}
    return whole, {name: measure.split(name, padded) for name in names}


def check(ranks, names, nodes, workers, padded=False):
    assert set(names) <= set(catalogue.cases())  # This imports the libraries before the fork.
    results = ranks(runs, names, padded, nodes=nodes, workers=workers)
    problems = []
    for whole, _ in results:
        for name, reference in whole.items():
            split = [split[name] for _, split in results]
            error, place = measure.worst_error(split, reference)
            if error > TOLERANCE:
                problems.append(f"{name}: {place} is off by {error:.1e}")
            if workers > 1 and (share := measure.share(split, reference)) < 0.9:
                problems.append(f"{name}: {share:.1%} split; largest gather: {split[0].gather}")
    assert not problems, "\n".join(problems)


@pytest.mark.prerelease
@pytest.mark.slow
@pytest.mark.parametrize("nodes, workers", CASES)
def test_models_are_right_and_split(ranks, nodes, workers):
    check(ranks, CASES[nodes, workers].split(), nodes, workers)


@pytest.mark.thorough
def test_padded_batches(ranks):
    check(ranks, ["llama", "lfm2", "bart:seq2seq"], 1, 2, padded=True)
