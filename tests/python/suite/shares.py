"""Reads tests/shares.txt, and leaves out the tests of the shares that were not chosen."""

import functools
import os
import re
import zlib
from pathlib import Path
from typing import NamedTuple

import pytest

TOP = Path(__file__).parents[3]
PERIOD = 4  # a thorough test without a line runs with every fourth share


class Entry(NamedTuple):
    share: int
    seconds: int
    test: str

    def matches(self, name):
        """Only `*` is special, since the names of cases have brackets."""
        return re.fullmatch(re.escape(self.test).replace(r"\*", ".*"), name) is not None


def entries():
    lines = (TOP / "tests/shares.txt").read_text().splitlines()
    rows = [line.split(maxsplit=2) for line in lines if line and not line.startswith("#")]
    return [Entry(int(share), int(seconds), test) for share, seconds, test in rows]


@functools.cache
def all_shares():
    return frozenset(entry.share for entry in entries())


def chosen():
    """deploy/test always chooses. Without a choice, pytest runs whatever it is given."""
    known = all_shares()
    words = os.environ.get("SEQSYNC_TEST_SHARE", "").split()
    if not words or os.environ.get("SEQSYNC_TEST_THOROUGH") == "1":
        return known
    if unknown := set(words) - set(map(str, known)):
        raise pytest.UsageError(f"SEQSYNC_TEST_SHARE: there is no share {min(unknown)}")
    return set(map(int, words))


def file_of(item):
    return os.path.relpath(item.path, TOP)


def name_of(item):
    """The node id, without the group that xdist appends to it."""
    return f"{file_of(item)}::{item.name}"


def by_file():
    """The entries of Python tests."""
    files = {}
    for entry in entries():
        file, is_python, _ = entry.test.partition("::")
        if is_python:
            files.setdefault(file, []).append(entry)
    return files


def shares_of_unlisted(name):
    """The checksum of its name deals a thorough test, so that a new one needs no line."""
    return range(zlib.crc32(name.encode()) % PERIOD, 1 + max(all_shares()), PERIOD)


def select(config, items):
    """Marks the tests that are in a share, and removes those of other shares from `items`."""
    files, wanted = by_file(), chosen()
    kept, left_out = [], []
    for item in items:
        shares = {x.share for x in files.get(file_of(item), []) if x.matches(name_of(item))}
        if not shares and item.get_closest_marker("thorough"):
            shares = set(shares_of_unlisted(name_of(item)))
        if shares:
            item.add_marker(pytest.mark.share)
            item.add_marker(pytest.mark.thorough)
        if shares and shares.isdisjoint(wanted):
            left_out.append(item)
        else:
            kept.append(item)
    items[:] = kept
    config.hook.pytest_deselected(items=left_out)
