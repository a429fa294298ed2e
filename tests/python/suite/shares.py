"""Deals the costly tests to shares by their recorded times. It needs only the standard library.

shares.py list          prints each recorded test with its share and its seconds
shares.py record FILE   updates tests/times.txt from a file of the plugin cpu_time
"""

import functools
import re
import sys
import zlib
from pathlib import Path

TOP = Path(__file__).parents[3]
TIMES = TOP / "tests/times.txt"
SHARES = range(20)
PERIOD = 4  # a thorough test without a recorded time runs with every fourth share
LEAST_SECONDS = 4  # of a test that gets a line


def read_times(path):
    """The seconds of each test, whose name loses the group that xdist has appended."""
    rows = [x.split(maxsplit=1) for x in path.read_text().splitlines() if not x.startswith("#")]
    return {re.sub(r"@[^\]]*$", "", name): float(seconds) for seconds, name in rows}


@functools.cache
def times():
    return read_times(TIMES)


@functools.cache
def dealt():
    """The share of each recorded test. From the costliest on, each joins the cheapest share."""
    totals = dict.fromkeys(SHARES, 0)
    shares = {}
    for name in sorted(times(), key=times().get, reverse=True):
        shares[name] = min(totals, key=totals.get)
        totals[shares[name]] += times()[name]
    return shares


def shares_of(name):
    if name in dealt():
        return {dealt()[name]}
    return set(SHARES[zlib.crc32(name.encode()) % PERIOD :: PERIOD])


def exists(name):
    file, is_python, test = name.partition("::")
    if not is_python:
        return True
    function, _, _ = test.partition("[")
    return (TOP / file).exists() and f"def {function}(" in (TOP / file).read_text()


def updated(recorded, measured):
    """Machines differ, so the tests that both have say how to scale the `measured` times."""
    common = recorded.keys() & measured.keys()
    scale = sum(map(recorded.get, common)) / sum(map(measured.get, common)) if common else 1
    scaled = {name: max(1, round(scale * seconds)) for name, seconds in measured.items()}
    return recorded | {x: s for x, s in scaled.items() if x in recorded or s >= LEAST_SECONDS}


def record(path):
    lines = [x for x in TIMES.read_text().splitlines() if x.startswith("#")]
    new = updated(times(), read_times(path))
    lines += [f"{new[name]:3.0f} {name}" for name in sorted(new) if exists(name)]
    TIMES.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["list"]:
            for name, share in dealt().items():
                print(f"{share:2} {times()[name]:3.0f} {name}")
        case ["record", path]:
            record(Path(path))
        case _:
            sys.exit(__doc__)
