"""A worker for `seqsync-run`, and a wait for its output."""

import sys

from support.processes import line

RUN = [sys.executable, "-m", "seqsync.run"]
# Its first rank reports each generation, and collectives go on until the file `end` exists.
WORKER = """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    (HERE / f"pid{RANK}").write_text(str(os.getpid()))
    session, ranks, step = Session("a", min_ranks=2), 0, ctypes.c_void_p()
    batch = _c.Batch(ctypes.sizeof(_c.Batch), ctypes.pointer(_c.Sequence(64, mask=1)), 1)
    while True:
        try:
            session.register(())
            ranks = 0
            while not total(session, (HERE / "end").exists()):
                if ranks != (ranks := large_total(session)) and RANK == 0:
                    say("ranks", ranks)
                session.call("step_begin", session, ctypes.byref(batch), ctypes.byref(step))
                session.call("step_commit", step, None, None)
                threading.Event().wait(0.02)
            break
        except seqsync.Error:
            if not session.lost:
                raise
            session.reopen()
"""


def expect(process, text):
    while line(process) != text:
        pass
