"""The exceptions of seqsync."""

from __future__ import annotations


class Error(RuntimeError):
    """A failure of seqsync. `code` names the C status without its prefix, such as "TIMEOUT"."""

    def __init__(self, message: str, code: str = "INVALID") -> None:
        super().__init__(message)
        self.code = code


class UnsupportedError(Error):
    """A model or option that seqsync cannot compute exactly. The message names the remedy."""

    def __init__(self, message: str, code: str = "UNSUPPORTED") -> None:
        super().__init__(message, code)
