"""CMake refuses a compiler that is too old, before it compiles the sources."""

import re
from pathlib import Path

from support.processes import finish

TOP = Path(__file__).parents[3]


def test_gcc_15_gets_one_error(place):
    as_gcc_15 = "-U__GNUC__ -D__GNUC__=15"  # CMake reads the version from this macro
    _, error = finish(place.start("cmake", "-S", TOP, "-B", "build", CC="gcc", CFLAGS=as_gcc_15), 1)
    assert error.count("CMake Error") == 1
    assert re.search(r"seqsync needs GCC 16 .* but CC is GNU 15\.", " ".join(error.split()))
