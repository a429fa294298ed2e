"""`seqctl run --restart` and `seqsync-trainer --min-ranks` of build/release under kill -9."""

import contextlib
import fcntl
import json
import os
import re
import select
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.xdist_group("restart")  # for `undisturbed`

BUILD = Path(__file__).resolve().parents[3] / "build/release"
SEQCTL = str(BUILD / "client/ctl/seqctl")
DEADLINE_SECONDS = 60
STEPS = 39  # the most of which every step is printed
TRAINER = [
    str(BUILD / "client/trainer/seqsync-trainer"),
    *f"--synthetic --size 64x32 --frames 4 --width 24 --layers 1 --steps {STEPS}".split(),
    *"--out out --checkpoint saved".split(),
]
ENDLESS = ["--steps", "1000000", "--no-evaluation"]
MEASURED = {"tokens_per_second", "exposed_wait_fraction", "step_seconds", "plan", "ranks"}


class Run:
    """One `seqctl run` in a folder of its own."""

    def __init__(self, folder: Path, process: "subprocess.Popen[bytes]") -> None:
        self.folder = folder
        self.process = process
        self.said = ""
        self.seen = 0

    def read(self) -> bool:
        assert self.process.stderr
        assert select.select([self.process.stderr], [], [], DEADLINE_SECONDS)[0], self.said
        text = os.read(self.process.stderr.fileno(), 65536).decode()
        self.said += text
        return bool(text)

    def expect(self, pattern: str) -> str:
        while not (found := re.compile(pattern).search(self.said, self.seen)):
            assert self.read(), self.said
        self.seen = found.end()
        return found.group(found.lastindex or 0)

    def pids(self, mark: str) -> list[int]:
        """The processes of this run whose command line or environment matches."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "cwd").readlink() == self.folder:
                    words = (process / "cmdline").read_bytes() + (process / "environ").read_bytes()
                    if re.search(mark.encode(), words):
                        found.append(int(process.name))
        return found

    def kill(self, *victims: int | str, after: str = "") -> int:
        """A number is a worker's seat, a letter is a daemon. The signal follows `after` at once."""
        marks = [
            rf"\0RANK={victim}\0" if isinstance(victim, int) else rf"=[^\0]*/{victim}\.notify\0"
            for victim in victims
        ]
        pids = self.pids("|".join(marks))
        self.expect(after)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return len(pids)

    def finish(self, status: int = 0) -> None:
        while self.read():
            pass
        assert self.process.wait(DEADLINE_SECONDS) == status, self.said
        assert not self.pids("")

    def summary(self) -> dict[str, object]:
        summary = json.loads((self.folder / "out/summary.json").read_text())
        assert all(seconds != 0 for seconds in summary["step_seconds"])
        return {key: value for key, value in summary.items() if key not in MEASURED}

    def results(self) -> list[object]:
        names = "saved", "out/loss.png", "out/frames.png"
        return [self.summary(), *((self.folder / name).read_bytes() for name in names)]


@contextlib.contextmanager
def start(folder: Path, options: str, *command: str) -> Iterator[Run]:
    environment = {**os.environ, "SEQSYNCD": str(BUILD / "daemon/seqsyncd")}
    words = [SEQCTL, "run", *options.split(), "--", *command]
    with subprocess.Popen(words, cwd=folder, env=environment, stderr=subprocess.PIPE) as process:
        try:
            yield Run(folder.resolve(), process)
        finally:
            process.kill()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Run:
    with start(tmp_path_factory.mktemp("undisturbed"), "-n 3 -w 5", *TRAINER) as run:
        run.finish()
    return run


@pytest.mark.prerelease
def test_an_elastic_job_has_the_bits_of_an_undisturbed_one(
    tmp_path: Path, undisturbed: Run
) -> None:
    with start(tmp_path, "-n 3 -w 5 --restart 100", *TRAINER, "--min-ranks", "5") as run:
        run.expect("generation 1: rank 0 of 5, from step 0\n")
        assert run.kill(0) == 1
        faults: list[tuple[str, list[int | str]]] = [
            ("before the training|step 1/", [3]),  # rank 0 may have died before that line
            ("step 5/", ["b"]),
            ("step 12/", ["a", 0]),
            ("step 20/", [0, 1, 2, 3]),
            (f"step {STEPS - 1}/", [0, "c"]),
        ]
        for line, victims in faults:
            run.expect(line)
            assert run.kill(*victims) == len(victims), run.said
        run.finish()
    assert "(restart 11 of 100)" in run.said
    assert re.search(r"generation \d+: rank 4 of 5, from step [1-9]\d*; cause: \w", run.said)
    assert run.results() == undisturbed.results()


@pytest.mark.prerelease
@pytest.mark.parametrize("victim", [0, 4, "a"])
def test_a_failure_while_the_results_are_written(
    tmp_path: Path, undisturbed: Run, victim: int | str
) -> None:
    # Rank 0 prints its summary into a full pipe, so the job cannot end before the signal comes.
    os.mkfifo(tmp_path / "printed")
    command = "sh", "-c", 'exec stdbuf -o0 "$@" >printed', "sh", *TRAINER, "--json"
    with open(tmp_path / "printed", "r+b", buffering=0) as pipe:
        capacity = fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)
        pipe.write(bytes(capacity))
        with start(tmp_path, "-n 3 -w 5 --restart 1", *command, "--min-ranks", "5") as run:
            run.expect("step 1/")
            assert run.kill(victim, after="after the training") == 1
            run.expect(r"\(restart 1 of 1\)")
            pipe.read(capacity)
            run.finish()
    assert run.results() == undisturbed.results()


def test_a_replacement_for_a_complete_job_is_ended(tmp_path: Path) -> None:
    script = '"$@"; if [ $RANK = 1 ]; then kill -9 $$; fi'
    command = "sh", "-c", script, "sh", *TRAINER, "--min-ranks", "2"
    with start(tmp_path, "-w 2 --restart 5 --join-timeout 1h", *command) as run:
        run.finish()
    assert run.summary()["steps"] == STEPS


def test_a_job_that_is_not_elastic_starts_again(tmp_path: Path, undisturbed: Run) -> None:
    with start(tmp_path, "-n 3 -w 5 --restart 2", *TRAINER, "--save-every", "2") as run:
        victims: list[int | str] = [2, "b"]
        for count, victim in enumerate(victims, 1):
            run.expect(f"step {5 * count}/")
            assert run.kill(victim) == 1
            run.expect(rf"restarting all workers \(restart {count} of 2\)")
            run.expect("resuming from saved")
        run.finish()
    assert (tmp_path / "saved").read_bytes() == (undisturbed.folder / "saved").read_bytes()


@pytest.mark.prerelease
def test_without_restarts_left_an_elastic_job_shrinks(tmp_path: Path, undisturbed: Run) -> None:
    with start(tmp_path, "-n 3 -w 5 --restart 1", *TRAINER, "--min-ranks", "2") as run:
        run.expect("step 2/")
        assert run.kill(0, 1) == 2
        run.expect("no restart is left")
        run.expect("the job goes on with 4 of 5 workers")
        run.finish()
    summary, expected = run.summary(), undisturbed.summary()
    assert summary["samples"] == expected["samples"]
    assert summary["distributed_loss"] == pytest.approx(expected["distributed_loss"], rel=1e-5)


def test_below_its_minimum_a_job_is_saved_and_fails(tmp_path: Path) -> None:
    with start(tmp_path, "-w 3", *TRAINER, *ENDLESS, "--min-ranks", "3") as run:
        run.expect("step 1/")
        assert run.kill(0) == 1
        run.expect("the job needs 3 workers and has 2")
        run.finish(137)
    assert "saved to saved" in run.said
    assert sorted(path.name for path in tmp_path.iterdir()) == ["out", "saved"]


@pytest.mark.parametrize("how, status", [("cancel", 75), ("signal", 143)])
def test_a_job_that_is_told_to_end_stays_ended(tmp_path: Path, how: str, status: int) -> None:
    with start(tmp_path, "-w 2 --restart 9", *TRAINER, *ENDLESS, "--min-ranks", "2") as run:
        admin = run.expect(r"--admin (\S+) status")
        run.expect("step 1/")
        assert run.kill(0) == 1
        run.expect(r"generation \d+: rank 0 of 2, from step [1-9]")
        if how == "cancel":
            subprocess.run([SEQCTL, "--admin", admin, "cancel", "seqsync-trainer"], check=True)
        else:
            run.process.terminate()
        run.finish(status)
    assert run.said.count("restarting") == 1
    assert (tmp_path / "saved").exists() == (how == "signal")


def test_a_usage_error_is_not_restarted(tmp_path: Path) -> None:
    with start(tmp_path, "--restart 9", *TRAINER, "--min-ranks", "1", "--wire", "int8") as run:
        run.finish(64)
    assert "--min-ranks needs --wire exact or bf16" in run.said
    assert "restarting" not in run.said


def test_a_seat_never_runs_twice_and_keeps_its_environment(tmp_path: Path) -> None:
    script = """
        if [ -e child ] && kill -0 "$(cat child)" 2>/dev/null; then exit 3; fi
        env | sort | cksum >>environments
        sleep 1000 & echo $! >child
        kill -9 $$
    """
    with start(tmp_path, "--restart 2", "sh", "-c", script) as run:
        run.finish(137)
    environments = (tmp_path / "environments").read_text().splitlines()
    assert environments == environments[:1] * 3
    assert "no restart is left of --restart 2" in run.said
