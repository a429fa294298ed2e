"""The exceptions of seqsync."""

from __future__ import annotations


class Error(RuntimeError):
    """A failure of seqsync: a wrong call, ranks that disagree, a limit, or a failed rank or node.

    The message gives the cause, the ranks and nodes involved, and a remedy. If an exception on one
    rank ends the job, the other ranks raise an `Error` that quotes it, such as
    "rank 1: ValueError: ...".

    Args:
        message: The text of the error.
        code: The kind of failure.

    Attributes:
        code: The kind of failure, such as "INVALID", "TIMEOUT" or "WORKER_LOST".
            docs/troubleshooting.md lists all codes. Test this in programs, not the message.

    Example:
        try:
            seqsync.torch.parallelize(model)(**next(iter(loader))).loss.backward()
        except seqsync.Error as error:
            if error.code in ("WORKER_LOST", "PEER_LOST"):
                raise SystemExit(75) from error  # for the launcher to restart the job
            raise
    """

    def __init__(self, message: str, code: str = "INVALID") -> None:
        super().__init__(message)
        self.code = code


class UnsupportedError(Error):
    """A model, input or option that seqsync cannot compute exactly.

    If it ends the job, the other ranks raise an `UnsupportedError` too.

    Args:
        message: The text of the error, which names what is unsupported and the remedy.
        code: The kind of failure.

    Attributes:
        code: "UNSUPPORTED", unless another code was given.
    """

    def __init__(self, message: str, code: str = "UNSUPPORTED") -> None:
        super().__init__(message, code)
