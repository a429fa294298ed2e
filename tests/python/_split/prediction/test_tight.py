"""`auto` ends no job that SEQSYNC_SPLIT=2 finishes, or the plain run beside our communicator.

support/split/tight.py draws the jobs. SEQSYNC_TEST_SEEDS, such as 0-100, draws others, and
`pytest -s` prints how many batches were split although they would have fitted.
"""

import itertools

import pytest
from support.seeds import seeds_from
from support.split.tight import LLAMA, TightJob

pytestmark = pytest.mark.slow

MIB = 1 << 20
COMMUNICATOR = (1024 + 448) * MIB  # on the mock, with one peer
PLENTY = 256 << 30


@pytest.fixture
def train(gpus, tmp_path):
    """Returns the steps of each rank, or None if the job runs out of memory."""
    numbers = itertools.count()

    def train(job, value, nbytes):
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        env = job.settings(int(nbytes // MIB))
        try:
            return gpus(job.train, folder, value, env=env, imports=[LLAMA])
        except pytest.fail.Exception as failure:
            if not any(f"{x} of memory" in str(failure) for x in ("out", "short")):
                raise
            return None

    return train


def peaks_of(ranks):
    return [max(step.peak for step in steps) for steps in zip(*ranks, strict=True)]


def check(train, job):
    plain = [peak + COMMUNICATOR for peak in peaks_of(train(job, None, PLENTY))]
    split = peaks_of(train(job, 2, PLENTY))
    nbytes = job.spare * min(max(plain), max(split))
    ranks = train(job, "auto", nbytes)
    sizes = f"{nbytes / MIB:.0f} MiB; plain {max(plain) // MIB}, split {max(split) // MIB}"
    if ranks is None:  # That is right only if the gaps of the allocator end the others too.
        assert train(job, 2, nbytes) is None, f"{job} on {sizes}"
        assert train(job, None, nbytes - COMMUNICATOR) is None, f"{job} on {sizes}"
        print(f"\nseed {job.seed}: no run finishes on {sizes}")
        return
    fitting = [x for steps in ranks for x, peak in zip(steps, plain, strict=True) if peak <= nbytes]
    needless = sum(x.split_batches for x in fitting)
    total = sum(x.batches for x in fitting)
    print(f"\nseed {job.seed}: {needless} of {total} fitting batches were split on {sizes}")


@pytest.mark.thorough
@pytest.mark.parametrize(
    "seed",  # The job of seed 2 takes five times as long as another.
    [pytest.param(x, marks=[pytest.mark.prerelease] * (x == 2)) for x in seeds_from(0, 4)],
)
def test_a_drawn_job_finishes(train, seed):
    check(train, TightJob.draw(seed))
