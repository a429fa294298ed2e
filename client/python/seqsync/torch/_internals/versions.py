"""The versions of other libraries that seqsync supports, and those that it was tested with."""

from __future__ import annotations

import functools
import re
import sys

from seqsync.errors import UnsupportedError, warn

# The models of an older transformers or diffusers are split like any other module.
OLDEST = {"torch": "2.4", "transformers": "4.57", "diffusers": "0.35"}
# As in tests/python/constraints.txt.
NEWEST_TESTED = {"torch": "2.16", "transformers": "5.27", "diffusers": "0.44"}


def _major_and_minor(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


def has_version(library: str, version: str) -> bool:
    """Whether the imported `library` has the major and minor `version`, or a later one."""
    return _major_and_minor(sys.modules[library].__version__) >= _major_and_minor(version)


def is_between(library: str, oldest: str, newest: str) -> bool:
    installed = str(getattr(sys.modules.get(library), "__version__", ""))
    return _major_and_minor(oldest) <= _major_and_minor(installed) <= _major_and_minor(newest)


def is_supported(library: str) -> bool:
    """Whether the imported `library` is at least the oldest version that seqsync knows."""
    return has_version(library, OLDEST[library])


def require_oldest(library: str) -> None:
    if not is_supported(library):
        version = OLDEST[library]
        raise UnsupportedError(
            f"seqsync needs {library} {version} or later, but {sys.modules[library].__version__} "
            f"is installed; run pip install '{library}>={version}'"
        )


@functools.cache
def check_version(library: str) -> None:
    """Refuses a version that is too old, and warns once of one that is newer than the tested."""
    require_oldest(library)
    installed = sys.modules[library].__version__
    tested = NEWEST_TESTED[library]
    if _major_and_minor(installed) > _major_and_minor(tested):
        warn(
            f"{library} {installed} is newer than {tested}, the newest version that this seqsync "
            "was tested with; check your model once with seqsync.torch.verify or SEQSYNC_VERIFY=1, "
            f"or run pip install '{library}=={tested}.*'",
            key=("newer", library),
        )
