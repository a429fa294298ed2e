"""Takes the questions of a pass to its owner, and the answers back, through the script's store.

A collective would hang if only one rank asked, as in a hook that the others lack. Usually all ranks
ask the same, and so the owner posts each answer that it needs itself. A thread of the owner answers
the other questions.
"""

from __future__ import annotations

import contextlib
import hashlib
import pickle
import threading
import time
from collections.abc import Iterator

import torch

from seqsync import _waits
from seqsync.errors import Error
from seqsync.torch._internals import compat
from seqsync.torch._split.state.large.answers import OwnEntries, Question, encoded
from seqsync.torch._transport.group import Group

_CHUNK_BYTES = 1 << 22  # a TCPStore refuses a value of over 8 MiB
_POLL_SECONDS = 0.05


class EntryChannel:
    """Connects the ranks of `group` with the owner of one turn.

    Args:
        name: The owner's random name for its call.
        group: The ranks that run the turn's passes.
        timeout: Limits the wait for an answer, in seconds.
    """

    def __init__(self, name: str, group: Group, timeout: float) -> None:
        self._prefix = f"seqsync entries {name}"
        self._group = group
        self._timeout = timeout
        self._store = compat.default_store()
        self._posted: set[str] = set()  # the keys of the running pass

    def _key_of(self, question: Question) -> str:
        return f"{self._prefix}/{hashlib.sha256(repr(question).encode()).hexdigest()}"

    def ask(self, question: Question) -> bytes:
        """Returns the owner's encoded answer, which is empty if its pass has failed."""
        key = self._key_of(question)
        start = _waits.running_time()
        has_asked = False
        while not self._store.check([key]):
            _waits.note_wait()
            waited = _waits.running_time() - start
            if waited > self._timeout:
                raise Error(f"the owner of a turn has not sent {question.path} in {waited:.0f} s")
            if has_asked and self._store.check([f"{self._prefix}/failed"]):
                return b""
            if waited > _POLL_SECONDS and not has_asked:
                self._store.set(f"{self._prefix}/{self._group.rank}", pickle.dumps(question))
                has_asked = True
            time.sleep(min(waited / 2, _POLL_SECONDS))
        if has_asked:
            self._store.set(f"{self._prefix}/{self._group.rank}", pickle.dumps(None))
        chunks = range(int(self._store.get(key)))
        return b"".join(self._store.get(f"{key}/{i}") for i in chunks)

    def post(self, question: Question, data: bytes) -> None:
        """Leaves the owner's encoded answer in the store until the end of the pass."""
        key = self._key_of(question)
        starts = range(0, len(data), _CHUNK_BYTES)
        values = {f"{key}/{i}": data[at : at + _CHUNK_BYTES] for i, at in enumerate(starts)}
        values[key] = str(len(starts)).encode()
        self._posted.update(values)
        for name, value in values.items():
            self._store.set(name, value)

    @contextlib.contextmanager
    def answering(self, entries: OwnEntries, device: torch.device) -> Iterator[None]:
        """Answers the other ranks during the block, which must end after their passes."""
        has_ended = threading.Event()
        ready = torch.cuda.current_stream(device).record_event() if device.type == "cuda" else None
        requests = [f"{self._prefix}/{rank}" for rank in range(self._group.size)]

        def serve() -> None:
            start = time.monotonic()
            while not has_ended.wait(max(_POLL_SECONDS, (time.monotonic() - start) / 4)):
                for question in self._open_questions(requests):
                    with _on_side_stream(device, ready):
                        self.post(question, encoded(entries.answer(question)))

        thread = threading.Thread(target=serve, name="seqsync entries", daemon=True)
        thread.start()
        try:
            yield
        except BaseException:
            self._store.set(f"{self._prefix}/failed", "1")
            raise
        finally:
            has_ended.set()
            thread.join(self._timeout)
        for key in [*self._posted, *requests] if self._posted else []:
            self._store.delete_key(key)
        self._posted.clear()

    def _open_questions(self, requests: list[str]) -> list[Question]:
        asked = [pickle.loads(self._store.get(key)) for key in requests if self._store.check([key])]
        return [x for x in asked if x and self._key_of(x) not in self._posted]


def _on_side_stream(
    device: torch.device, ready: torch.cuda.Event | None
) -> contextlib.AbstractContextManager[object]:
    """Avoids the pass's stream, which may wait in a collective for the rank that has asked."""
    if ready is None:
        return contextlib.nullcontext()
    torch.cuda.set_device(device)
    stream = torch.cuda.Stream(device)
    stream.wait_event(ready)
    return torch.cuda.stream(stream)
