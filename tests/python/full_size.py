"""Variants that cost much and add little to their neighbours run only before a release."""

import os

import pytest

IS_FULL_SIZE = os.environ.get("SEQSYNC_TEST_THOROUGH", "0") not in ("", "0")
only_at_full_size = pytest.mark.skipif(not IS_FULL_SIZE, reason="needs SEQSYNC_TEST_THOROUGH=1")


def at_full_size(*values):
    """Returns a case for `parametrize`."""
    return pytest.param(*values, marks=[pytest.mark.thorough, only_at_full_size])
