"""seqsync in training frameworks. See docs/guide/frameworks.md.

These modules use only the public API of `seqsync.torch`. To a framework, a group of ranks that
share a batch looks like one process of plain data parallelism.
"""

import importlib.metadata
import re

from seqsync.errors import UnsupportedError

OLDEST = {"accelerate": "1.10", "lightning": "2.5", "trl": "0.24"}


def _major_and_minor(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


def require(library: str) -> None:
    """Refuses a version that is older than the oldest tested one."""
    installed = importlib.metadata.version(library)
    oldest = OLDEST[library]
    if _major_and_minor(installed) < _major_and_minor(oldest):
        raise UnsupportedError(
            f"seqsync needs {library} {oldest} or later, but {installed} is installed; run "
            f"pip install '{library}>={oldest}'"
        )
