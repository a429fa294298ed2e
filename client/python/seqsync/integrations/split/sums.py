"""Tells the user who sums the gradients, and where that is not what SEQSYNC_DAEMON_SUMS asks for.

It imports the rest of the package only when it is called, since a launcher loads it too.
"""

from __future__ import annotations

from collections.abc import Iterator

from seqsync import _option_variables
from seqsync._option_variables import DAEMON_SUMS


def summary() -> str:
    """Returns the end of the first log line, which is empty if no model is trained."""
    from seqsync.torch._split.backward import ddp_group

    names = _summers()
    verb = "sums" if len(names) == 1 else "sum"
    text = f"; {' and '.join(names)} {verb} the gradients" if names else ""
    setting = _option_variables.daemon_sums()
    if not setting or ddp_group.DAEMON not in names:
        return text
    if _option_variables.codec() and "" in ddp_group.codec_obstacles():
        return f"{text}, with {setting} between the nodes"
    return f"{text}, without compression"


def ignored_requests(has_started: bool) -> Iterator[str]:
    """Yields a line for each reason why some gradients are not summed as the variable says."""
    from seqsync.torch._split.backward import ddp_group

    setting = _option_variables.daemon_sums()
    start = f"ignores {DAEMON_SUMS}={setting}"
    if not has_started:
        yield f"{start} until a model has had a call that it could split"
        return
    for name in _summers():
        if name != ddp_group.DAEMON:
            yield (
                f"{start} where {name} sums the gradients. The daemons sum only for DDP on the "
                "default process group, without a communication hook"
            )
    if _option_variables.codec():
        for reason in filter(None, sorted(ddp_group.codec_obstacles())):
            yield f"{start} and sums without compression, since {reason}"


def _summers() -> list[str]:
    from seqsync.torch._split.model import watched

    trained = [x for x in watched.models() if x.has_trained or x.reducer.must_be_called]
    trained = trained or [x for x in watched.models() if not x.is_found]  # in a first validation
    return sorted({model.reducer.who_sums() for model in trained})
