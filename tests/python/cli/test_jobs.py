"""seqctl jobs, shards and cancel with Slurm's IDs and with several private daemons."""

import contextlib
import json
import os
import signal
import socket

import pytest
from support.processes import SEQCTL, finish, line, until

from seqsync._library import NATIVE

without_service = pytest.mark.skipif(os.path.exists("/run/seqsync"), reason="it would be asked too")

# A run with one part, as under SEQSYNC_SPLIT.
RUN = """
    import select
    from seqsync import _report, _session
    run, part = (Session(name, store=Files()) for name in ("run", "model"))
    report = _report.RankReport()
    report.group_size = 1
    report.steps = report.step_tokens = report.step_ns = 1234567
    report.summed_bytes = report.peak_bytes = 999 << 30
    report.set_jobs(_session.job_names())
    report.send(run)
    total(run)
    say(run._options.job.decode())
    while not select.select([0], [], [], 0.2)[0]:
        report.still_ns += 200_000_000
        report.send(run)
"""


class User:
    """Starts runs and asks seqctl, which sees only the TMPDIR of `place`."""

    def __init__(self, place):
        self.place = place
        self.ranks = {}

    def start(self, slurm="", nodes=(0,), **variables):
        if slurm:
            job, step = slurm.split(".")
            ids = {"SLURM_JOB_ID": job, "SLURM_STEP_ID": step, "SLURM_JOB_NAME": "train"}
            variables = ids | variables
        ranks = self.place.ranks(RUN, nodes, **variables)
        (name,) = set(map(line, ranks))
        self.ranks[name] = ranks
        return name

    def seqctl(self, *words, status=0):
        return finish(self.place.start(SEQCTL, *words), status)

    def ask(self, *words):
        return json.loads(self.seqctl("--json", *words)[0])

    def refusal(self, *words):
        return self.seqctl(*words, status=os.EX_DATAERR)[1]

    def running(self):
        jobs = self.ask("jobs")["jobs"]
        return sorted(x["name"] for x in jobs if x["state"] == "running" and x["run"])


@pytest.fixture
def user(place):
    place.environment = {k: v for k, v in place.environment.items() if not k.startswith("SLURM_")}
    yield User(place)
    for process in reversed(place.started):
        process.kill()
        process.wait()


@pytest.fixture
def shared(place, user):
    (place.folder / "conf").touch()
    command = NATIVE / "bin" / "seqsyncd", "--config", "conf", "--exit-with-fd", 0
    place.start(*command, SEQSYNC_NODE_RUNTIME_DIR=place.folder)
    for variable, name in ("SEQSYNC_SOCKET", "seqsync.sock"), ("SEQSYNC_ADMIN", "admin.sock"):
        until((place.folder / name).exists, "the daemon")
        place.environment[variable] = str(place.folder / name)
    return user


@contextlib.contextmanager
def stopped(pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_an_id_of_slurm_selects_its_run_also_after_a_requeue(shared):
    others = [
        shared.start("123.0"),
        shared.start(TORCHELASTIC_RUN_ID=12),  # outside Slurm
        shared.start("7.0", SEQSYNC_JOB="12-layers"),
    ]
    for variables in {}, {"TORCHELASTIC_RUN_ID": 12}:
        name = shared.start("12.0", (0, 0), **variables)
        assert shared.ask("shards", 12)["job"]["name"] == name
        assert shared.ask("cancel", 12)["job"] == name
        assert f"admin.sock on {socket.gethostname()}" in shared.refusal("cancel", 12)
    assert shared.running() == sorted(others)


def test_cancel_refuses_an_id_that_may_mean_another_job(shared):
    first = shared.start("12.0", TORCHELASTIC_RUN_ID=1)
    second = shared.start("12.10")
    for verb in "shards", "cancel":
        text = shared.refusal(verb, 12)
        assert "ambiguous" in text and first in text and second in text
    assert f"try: {first}\n" in shared.refusal("cancel", "12.1")  # which is in step 0
    assert shared.ask("shards", "12.10")["job"]["name"] == second
    assert "squeue -h -o %A -j 12_1" in shared.refusal("cancel", "12_1")
    for word in "1", "12.", "12+1":
        shared.refusal("cancel", word)
    assert shared.running() == [first, second]


def test_jobs_fits_120_columns_with_the_whole_reason(shared):
    shared.start("12345678.0", (0, 0))
    header, row = shared.seqctl("jobs")[0].splitlines()
    assert len(row) <= 120 and {"TOK/S", "USER", "SPLIT", "PEAK"} <= {*header.split()}

    name = shared.start("1.0", SEQSYNC_JOB="j" * 57, SLURM_JOB_NAME="n" * 63)
    script = 'session = Session("a")\nraise ValueError("a long story " * 12 + "ü" * 70)'
    finish(shared.place.python(script), 1)
    reason = until(lambda: "".join(x["reason"] for x in shared.ask("jobs")["jobs"]), "the failure")
    text, _ = shared.seqctl("jobs")
    assert name in text and max(map(len, text.splitlines())) <= 120 < len(reason)
    assert "".join(reason.split()) in "".join(text.split())
    assert reason in shared.seqctl("jobs", "-o", "wide")[0]


@pytest.mark.prerelease
def test_the_reason_for_a_stall_is_below_its_row(shared):
    name = shared.start("12345678.0", (0, 0))
    with stopped([shared.ranks[name][1].pid]):
        until(lambda: any(x["stalled"] for x in shared.ask("jobs")["jobs"]), "the stall")
        _, row, *reason = shared.seqctl("jobs")[0].splitlines()
    assert row.startswith(f"{name} stalled") and max(map(len, [row, *reason])) <= 120
    assert reason[0].startswith("  stalled for ") and "waits for rank 1 on " in reason[0]


@without_service
def test_all_private_daemons_are_found(place, user):
    (place.tmp / "job12").mkdir()
    first = user.start("12.0", TMPDIR=place.tmp / "job12")
    second = user.start("13.0", (0, 1))  # whose two daemons both list it
    twins = [user.start(SEQSYNC_JOB="twin") for _ in range(2)]
    until(lambda: user.running() == [first, second, *twins], "the reports")
    assert user.ask("shards", first)["job"]["name"] == user.ask("cancel", 12)["job"] == first

    _, _, choice = user.refusal("cancel", "twin.run").rpartition(", ")
    user.seqctl("cancel", *choice.split())
    assert user.running() == [second, "twin.run"]


@without_service
@pytest.mark.prerelease
def test_suspended_daemons_hide_no_other(place, user):
    name = user.start("12.0")
    awake = place.processes()
    user.start("13.0")
    user.start("14.0")
    with stopped({*place.processes()} - {*awake}):
        text, warnings = user.seqctl("jobs", "--json")
        answer = json.loads(text)
        assert answer["jobs"][0]["name"] == name and len(answer["unanswered"]) == 2
        for path in answer["unanswered"]:
            assert f"{path} on {socket.gethostname()} did not answer" in warnings
        assert "may have a job of that name" in user.refusal("cancel", name)
        assert user.ask("cancel", 12)["job"] == name
        with stopped(awake):
            assert "suspended" in user.seqctl("jobs", "-t", "10ms", status=os.EX_UNAVAILABLE)[1]
    assert user.running() == ["13.0.run", "14.0.run"]
