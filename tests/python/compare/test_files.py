"""No file that existed before seqsync-compare is lost, whichever program would change it."""

import contextlib
import os
import re
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from support.processes import until

from compare.commands import contents, report_in

FRAMEWORKS = Path(__file__).with_name("saving_trainers.py")
WITHOUT_SECCOMP = sys.executable, Path(__file__).with_name("without_seccomp.py")


@pytest.mark.parametrize(
    "command, verb",
    [
        ("rm -rf out/log.txt out/empty out", "remove"),
        ("cd out; echo > last.pt", "overwrite"),
        ("echo > new; mv new 'out/step 9/model.pt'", "overwrite"),
        ("echo 1<> out/last.pt", "write into"),
        ("mv 'out/step 9' moved; rm -r moved", "rename"),
    ],
)
def test_a_run_is_stopped_before_it_harms_a_large_file(start, finish, place, out, command, verb):
    before = contents(out)
    output = finish(start("sh", "-c", command), 2)
    assert contents(out) == before
    assert re.search(f"stopped before it could {verb} .*--overwrite.* out/step 9", output)
    assert "step 9" not in str(report_in(place))


def test_small_files_are_put_back_and_nothing_is_deleted(start, finish, place, out):
    before = contents(out)
    command = "echo new > out/log.txt; rm out/*/config.json; ln -sf log.txt out/last.pt"
    process = start("sh", "-c", command)
    process.wait(60)
    assert [x.read_text() for x in sorted(place.tmp.rglob("log.txt"))] == ["new\n", "old\n"]
    output = finish(process, 2)
    assert "out/last.pt out/log.txt out/step 9/config.json" in output
    assert "out/last.pt and 2 more; all are back" in output
    assert contents(out) == before


def test_many_files_take_one_line(start, finish, capsys):
    command = "for n in $(seq 10 49); do mkdir $n; echo > $n/part; done"
    assert finish(start("sh", "-c", command), 2).count("/part") == 40
    screen = capsys.readouterr().out
    assert "left 40 new or changed file(s) in the folder 10 and 39 more" in screen
    assert "see files.txt" in screen and len(screen.splitlines()) < 10


def test_a_removed_folder_gets_its_time_back(start, finish, out):
    (out / "step 9/model.pt").write_text("small")
    os.utime(out / "step 9", (1000, 1000))
    assert "all are back" in finish(start("rm", "-r", "out/step 9"), 2)
    assert (out / "step 9").stat().st_mtime == 1000


def test_a_hard_link_is_as_old_as_its_contents(start, finish, out):
    before = contents(out)
    own = "cp out/last.pt own; ln own link; echo > link; rm link"
    output = finish(start("sh", "-c", f"{own}; ln out/*/model.pt old; echo > old"), 2)
    assert output.endswith("and the path. old") and contents(out) == before


def test_a_queue_of_a_data_loader_is_no_old_file(start, finish):
    code = "import multiprocessing; multiprocessing.Queue()"
    assert "/dev/shm" not in finish(start(sys.executable, "-c", code), 2)


def test_small_files_are_put_back_after_ctrl_c(start, finish, place, out):
    process = start("sh", "-c", "rm out/log.txt; sleep 1000")
    until(lambda: not (out / "log.txt").exists(), "the removal")
    process.send_signal(signal.SIGINT)
    finish(process, 130)
    assert (out / "log.txt").read_text() == "old\n"


@pytest.mark.parametrize("allowed", ["out/step 9", "/"])
def test_a_flag_allows_the_write(start, finish, out, allowed):
    output = finish(
        start("sh", "-c", "echo new > out/last.pt", options=["--overwrite", allowed]), 2
    )
    assert (out / "last.pt").read_text() == "new\n" and "stopped before" not in output


def test_it_lists_only_what_the_command_has_left(start, finish, place, out):
    os.mkfifo(place.folder / "pipe")
    command = "mkdir part; cp out/last.pt part/a; cp part/a b; rm b; mv part whole; cat pipe"
    process = start("sh", "-c", f"{command}; echo more >> out/log.txt; echo > /dev/stdout")
    until((place.folder / "whole").exists, "the renamed folder")
    (out / "of another process").touch()
    (place.folder / "pipe").write_text("go on")
    assert "has written: out/log.txt whole/a seqsync-compare:" in finish(process, 2)
    assert (out / "log.txt").read_text() == "old\nmore\n"


def test_without_seccomp_a_command_runs_only_if_that_is_allowed(start, finish, out):
    command = "rm", "out/log.txt"
    output = finish(start(*command, under=WITHOUT_SECCOMP), 64)
    assert re.search("lacks the seccomp notifications.*--overwrite /", output)
    assert (out / "log.txt").exists()
    finish(start(*command, under=WITHOUT_SECCOMP, options=["--overwrite=/"]), 2)
    assert not (out / "log.txt").exists()


def test_a_process_with_other_mounts_is_stopped(start, finish, place, out):
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode:
        pytest.skip("this user cannot make a mount namespace")
    before = contents(out)
    (place.folder / "bound").mkdir()
    command = "mount --no-mtab --bind out bound && echo > 'bound/step 9/model.pt'"
    assert "has other mounts" in finish(start("unshare", "--mount", "sh", "-c", command), 2)
    assert contents(out) == before


@pytest.fixture(params=["delete", "wal"])
def database(request, out):
    """Returns the connection of another program, which has written one row."""
    with contextlib.closing(sqlite3.connect(out / "runs.db", isolation_level=None)) as connection:
        connection.executescript(f"pragma journal_mode={request.param}; create table t as select 1")
        yield connection


def querying(statement, mode="rw"):
    connection = f"sqlite3.connect('file:out/runs.db?mode={mode}', uri=True)"
    return sys.executable, "-c", f"import sqlite3; {connection}.executescript({statement!r})"


def test_a_database_changes_only_if_that_is_allowed(start, finish, database):
    command = querying("update t set [1] = 2")
    output = finish(start(*command), 2)
    assert database.execute("select * from t").fetchall() == [(1,)]
    assert re.search("stopped before it could write into .* database.* out/runs.db", output)
    finish(start(*command, options=["--overwrite=out/runs.db"]), 2)
    assert database.execute("select * from t").fetchall() == [(2,)]


def test_a_database_can_be_read(start, finish, database):
    output = finish(start(*querying("select * from t", "ro")), 2)
    assert "no optimizer" in output and "are back" not in output


def test_an_old_lock_file_stops_no_run(start, finish, out):
    (out / "cache.lock").write_text("123")
    (out / "lock").touch()
    command = "true 3<> out/cache.lock 4<> out/lock"
    assert "no optimizer" in finish(start("sh", "-c", command), 2)


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_the_checkpoints_of_a_finished_run_stay(start, finish, place, framework):
    (place.folder / "job.yaml").write_text("output_dir: out\n")
    first = place.start(sys.executable, FRAMEWORKS, framework, 1)
    assert first.communicate(timeout=600) and first.returncode == 0
    before = contents(place.folder / "out")
    output = finish(start(sys.executable, FRAMEWORKS, framework, 2), 2)
    assert re.search("stopped before it could .* out/", output)
    assert contents(place.folder / "out").items() >= before.items()
