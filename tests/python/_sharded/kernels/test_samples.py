"""Each entry of the table has a sample, which gives the numbers of one process on several ranks."""

import pytest

from seqsync.torch._samples import all_samples

SAMPLES = all_samples()
pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("workers", [2, 3, 4])
@pytest.mark.parametrize("name", SAMPLES)
def test_a_sample_equals_one_process(libraries, name, workers):
    libraries.assert_split(SAMPLES[name], workers=workers)
