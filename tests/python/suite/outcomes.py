"""Carries the end of a test's function from the process that has run it to pytest."""

from typing import NamedTuple

import pytest


class Outcome(NamedTuple):
    value: object = None
    failure: str = ""
    skip: str = ""  # the reason

    def unwrap(self, prefix=""):
        """Returns the value, or else fails or skips the test."""
        if self.skip:
            pytest.skip(self.skip)
        if self.failure:
            pytest.fail(prefix + self.failure, pytrace=False)
        return self.value
