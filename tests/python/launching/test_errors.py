"""Interrupts, exceptions that reach other ranks, exits, forks and several sessions."""

import pickle
import signal
import sys

import pytest
from support.processes import SEQCTL, finish, line, wait_until_blocked

import seqsync
from seqsync import _session


@pytest.mark.parametrize("kind", [seqsync.Error, seqsync.UnsupportedError])
def test_errors_pickle(kind):
    error = pickle.loads(pickle.dumps(kind("text", "TIMEOUT")))
    assert (type(error), str(error), error.code) == (kind, "text", "TIMEOUT")


def test_job_names_are_valid_and_distinct():
    assert _session._job(b"run", "model", 2) == b"run.model"
    pairs = [(b"x" * 127, "a"), (b"x" * 127, "b"), (b"run", "a b"), (b"run", "a/b"), (b"run", "é")]
    names = {_session._job(launcher, name, 2) for launcher, name in pairs}
    assert len(names) == len(pairs)
    assert all(len(name) <= 63 and name.isascii() and b" " not in name for name in names)


@pytest.mark.parametrize(
    "arguments", [{"rank": 0}, {"rank": 2, "world_size": 2}, {"timeout": 0}, {"timeout": -1}]
)
def test_bad_arguments_are_named(arguments):
    with pytest.raises(seqsync.Error, match=next(iter(arguments))):
        _session.Session("a", **arguments)


# Rank 0 waits in `call`. Rank 1 joins it only when its standard input is closed.
WAITER = """
    session = Session("a", store=Files())
    if RANK == 1:
        sys.stdin.read()
        say(total(session))
    else:
        {before}
        say("waiting")
        say({call})
"""


@pytest.mark.parametrize("call", ["total(session)", "large_total(session)"])
def test_ctrl_c_interrupts_a_wait_and_reaches_the_other_rank(place, call):
    first, second = place.ranks(WAITER.format(before="", call=call), [0, 0])
    assert line(first) == "waiting"
    wait_until_blocked(first)
    first.send_signal(signal.SIGINT)
    first.wait(60)
    assert "seqsync.errors.Error: rank 0: KeyboardInterrupt" in finish(second, 1)[1]
    error = finish(first, -signal.SIGINT)[1]
    assert error.endswith("\nKeyboardInterrupt\n") and "ignored" not in error


@pytest.mark.prerelease
@pytest.mark.parametrize("daemon_runs", [False, True])
def test_ctrl_c_interrupts_the_rendezvous_and_the_join(place, daemon_runs):
    script = f"""
        if {daemon_runs}:
            Session("a", store=Files()).close()
        if RANK == 1:
            sys.stdin.read()
        else:
            say("waiting")
            Session("b", store=Files())
    """
    first, second = place.ranks(script, [0, 0])
    assert line(first) == "waiting"
    wait_until_blocked(first)
    first.send_signal(signal.SIGINT)
    first.wait(60)
    finish(second)
    assert finish(first, -signal.SIGINT)[1].endswith("\nKeyboardInterrupt\n")


@pytest.mark.prerelease
def test_handlers_that_do_not_raise_run_and_leave_the_wait_alone(place):
    before = "signal.signal(signal.SIGINT, lambda *_: say('handled'))"
    first, second = place.ranks(WAITER.format(before=before, call="total(session)"), [0, 0])
    assert line(first) == "waiting"
    wait_until_blocked(first)
    for number in signal.SIGCHLD, signal.SIGWINCH, signal.SIGINT:
        first.send_signal(number)
    assert line(first) == "handled"
    second.stdin.close()
    assert line(first) == line(second) == "2"
    assert first.wait(60) == second.wait(60) == 0


@pytest.mark.prerelease
@pytest.mark.parametrize(
    ("action", "message"),
    [("session.close()", "session is closed"), ("total(session)", "a signal handler cannot use")],
)
def test_a_handler_that_uses_the_waiting_session_gets_an_error(place, action, message):
    before = f"signal.signal(signal.SIGALRM, lambda *_: {action})"
    first, second = place.ranks(WAITER.format(before=before, call="total(session)"), [0, 0])
    assert line(first) == "waiting"
    wait_until_blocked(first)
    first.send_signal(signal.SIGALRM)
    first.wait(60)
    finish(second, 1)
    assert message in finish(first, 1)[1]


@pytest.mark.prerelease
def test_an_exception_interrupts_the_wait_of_another_thread(place):
    script = """
        session = Session("a", store=Files())
        if RANK == 1:
            sys.stdin.read()
            total(session)
        threading.Thread(target=total, args=[session]).start()
        while session.lock.acquire(blocking=False):
            session.lock.release()
        raise KeyError("main")
    """
    first, second = place.ranks(script, [0, 0])
    assert first.wait(60) == 1
    assert "Error: rank 0: KeyError: 'main'" in finish(second, 1)[1]


def test_abort_carries_any_message_to_every_node(place):
    script = r"""
        class Special(seqsync.UnsupportedError):
            pass
        class Mute(Exception):
            def __str__(self):
                raise TypeError
        causes = [
            (ValueError("100 %s"), "ValueError: 100 %s"),
            (Special("use less"), "UnsupportedError: use less"),
            (OSError("a\nb\0c\x1b\x85\udc80 \U0001F600"), "OSError: a b c   ? \U0001F600"),
            *((ValueError("x" * n + "€" * 99999), f"ValueError: {'x' * n}€") for n in range(3)),
            (Mute(), "Mute"),
        ]
        for cause, text in causes:
            if RANK == 1:
                Session("a").abort(cause)
                continue
            try:
                total(Session("a"))
            except seqsync.Error as error:
                assert str(error).startswith("rank 1: " + text), str(error)
                assert isinstance(error, seqsync.UnsupportedError) == isinstance(cause, Special)
                say("raised")
    """
    assert finish(place.seqctl(script, 2, 3))[0].count("raised") == 2 * 7


@pytest.mark.parametrize("hook", ["pass", "sys.excepthook = sys.__excepthook__"])
def test_an_uncaught_exception_aborts_all_sessions(place, hook):
    script = f"""
        sessions = [Session("a", store=Files()), Session("b")]
        {hook}
        if RANK == 1:
            sys.stdin.read()
            1 / 0
        say("open")
        for session in sessions:
            try:
                total(session)
            except seqsync.Error as error:
                say(error)
    """
    first, second = place.ranks(script, [0, 1])
    assert line(first) == "open"
    finish(second, 1)
    assert finish(first)[0].count("rank 1: ZeroDivisionError: division by zero") == 2


@pytest.mark.prerelease
def test_children_of_multiprocessing_leave_and_report_exceptions(place):
    script = """
        import multiprocessing
        def work(rank, fail):
            session = Session("a", rank=rank, world_size=2, store=Files())
            try:
                total(session)
                if fail and rank == 0:
                    total(session)
            except seqsync.Error as error:
                say(error)
            if fail and rank == 1:
                raise ValueError("child")
        for fail in False, True:
            start = multiprocessing.get_context("fork").Process
            children = [start(target=work, args=(rank, fail)) for rank in range(2)]
            [child.start() for child in children]
            [child.join() for child in children]
    """
    out = finish(place.python(script))[0]
    # Later versions of multiprocessing discard the exception before any exit handler runs.
    causes = ["rank 1: ValueError: child"] + ["WORKER_LOST: rank 1"] * (sys.version_info >= (3, 12))
    assert len(out.splitlines()) == 1 and out.startswith(tuple(causes))


@pytest.mark.prerelease
def test_forked_children_do_not_disturb_the_parent(place):
    script = """
        session = Session("a", store=Files())
        for end in session.close, lambda: total(session), lambda: 1 / 0:
            if os.fork() == 0:
                end()
                sys.exit()
            os.wait()
            say(total(session))
    """
    for process in place.ranks(script, [0, 1]):
        out, err = finish(process)
        assert out.split() == ["2"] * 3 and "a forked child cannot use" in err


@pytest.mark.prerelease
def test_a_forked_child_does_not_hide_the_death_of_its_parent(place):
    script = """
        session = Session("a", store=Files())
        total(session)
        if RANK == 0:
            if os.fork() == 0:
                sys.stdin.read()
                os._exit(0)
            os.kill(os.getpid(), signal.SIGKILL)
        total(session)
    """
    first, second = place.ranks(script, [0, 0])
    assert "WORKER_LOST: rank 0" in finish(second, 1)[1]
    assert not place.processes("seqsyncd")
    finish(first, -signal.SIGKILL)


@pytest.mark.prerelease
@pytest.mark.parametrize("nodes", [1, 3])
def test_sessions_close_while_other_ranks_finish(place, nodes):
    script = """
        kept = Session("kept")
        for turn in range(30):
            session = Session("again")
            assert [total, large_total][turn % 2](session) == 4
            session.close()
        assert large_total(kept) == 4
    """
    assert finish(place.seqctl(script, nodes, 4)) == ("", "")


def test_a_timeout_names_the_wait(place):
    script = """
        Session("a").close()
        session = Session("b", timeout=2)
        if RANK == 0:
            try:
                total(session)
            except seqsync.Error as error:
                say(error.code, error)
            session.close()
        Session("c")
    """
    assert "TIMEOUT TIMEOUT: rank 0 waited 2000 ms" in finish(place.seqctl(script, 1, 2))[0]


@pytest.mark.parametrize(
    ("flags", "variables", "seconds"),
    [
        ("", {}, 1800),
        ("--set timeouts.job-max=10min", {}, 600),
        ("--set timeouts.step=1h", {}, 3600),
        ("--step-timeout 90s", {}, 90),
        ("--step-timeout 90s", {"SEQSYNC_STEP_TIMEOUT": "2h"}, 7200),
        (None, {}, 1800),
        (None, {"SEQSYNC_TIMEOUTS_STEP": "1h", "SEQSYNC_TIMEOUT_MS": "7200000"}, 3600),
        (None, {"SEQSYNC_TIMEOUTS_JOIN": "90s"}, 1800),
        (None, {"SEQSYNC_STEP_TIMEOUT": "2h"}, 7200),
    ],
)
def test_the_step_timeout(place, flags, variables, seconds):
    """Without `flags`, the daemon is a private one."""
    script = place.script("say(Session('a').step_timeout, Session('b', timeout=9000).step_timeout)")
    run = [] if flags is None else [SEQCTL, "run", "-q", "-n", 1, "-w", 1, *flags.split(), "--"]
    out = finish(place.start(*run, sys.executable, script, **variables))[0]
    assert list(map(float, out.split())) == [seconds, 600 if seconds == 600 else 9000]


@pytest.mark.parametrize(
    "phrase", ["out of memory", "Out of memory", "DefaultCPUAllocator: can't allocate memory"]
)
def test_no_error_matches_a_handler_for_lack_of_memory(phrase):
    text = str(seqsync.Error(f"rank 1: RuntimeError: CUDA {phrase}. Tried 2 GiB"))
    assert phrase.lower() not in text.lower()
    assert text.endswith("Tried 2 GiB")


@pytest.mark.parametrize(
    "cause, sentence",
    [
        ("The call ran out of memory.", "The call ran short of memory."),
        (
            "the daemon is out of memory or descriptors",
            "the daemon is short of memory or descriptors",
        ),
        ("out of memory for a transfer", "short of memory for a transfer"),
        ("it can't allocate memory: 8 bytes", "it could not allocate memory: 8 bytes"),
    ],
)
def test_a_quoted_lack_of_memory_stays_a_sentence(cause, sentence):
    assert str(seqsync.Error(f"rank 1: {cause}")) == f"rank 1: {sentence}"


def test_an_error_takes_another_exception_as_its_message():
    assert str(seqsync.Error(ValueError("no batch"))) == "no batch"
