"""The seeds of the tests that draw their inputs."""

import os


def seeds_from(first, count):
    """SEQSYNC_TEST_SEEDS, such as 100-200, asks for others."""
    text = os.environ.get("SEQSYNC_TEST_SEEDS", f"{first}-{first + count}")
    return range(*map(int, text.split("-")))
