"""seqsync in training frameworks. See docs/frameworks.md.

These modules use only the public API of `seqsync.torch`. To a framework, a group of ranks that
share a batch looks like one process of plain data parallelism.
"""

import importlib.metadata
import re

from seqsync.errors import UnsupportedError

OLDEST = {"accelerate": "1.10", "lightning": "2.5", "trl": "0.25"}


def require(library: str) -> None:
    """Refuses a version that is older than the oldest tested one."""
    installed, oldest = importlib.metadata.version(library), OLDEST[library]
    have, need = ([*map(int, re.findall(r"\d+", text)[:2])] for text in (installed, oldest))
    if have < need:
        raise UnsupportedError(
            f"seqsync needs {library} {oldest} or later, but {installed} is installed; run "
            f"pip install '{library}>={oldest}'"
        )
