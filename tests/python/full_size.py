"""Variants that cost much and add little to their neighbours run only before a release.

The costliest of the other tests are in three shares, of which CI runs one for each commit.
"""

import os

import pytest

IS_FULL_SIZE = os.environ.get("SEQSYNC_TEST_THOROUGH", "0") not in ("", "0")
only_at_full_size = pytest.mark.skipif(not IS_FULL_SIZE, reason="needs SEQSYNC_TEST_THOROUGH=1")


def at_full_size(*values):
    """Returns a case for `parametrize`."""
    return pytest.param(*values, marks=[pytest.mark.thorough, only_at_full_size])


def in_share(number):
    """Returns the mark of a share, from 0 to 2. Without SEQSYNC_TEST_SHARE, all shares run."""
    chosen = os.environ.get("SEQSYNC_TEST_SHARE", "")
    return pytest.mark.skipif(
        chosen not in ("", str(number)) and not IS_FULL_SIZE,
        reason=f"it is in share {number}, and SEQSYNC_TEST_SHARE is {chosen}",
    )


# Their thorough tests are dealt to the shares by their names.
FILES_IN_SHARES = {
    "test_elastic.py",
    "test_flex.py",
    "test_gpu.py",
    "test_low_precision.py",
    "test_run_identity.py",
    "test_run_outcome.py",
    "test_separate.py",
    "test_stretches.py",
}


def is_in_a_share(item):
    return item.path.name in FILES_IN_SHARES and item.get_closest_marker("thorough") is not None
