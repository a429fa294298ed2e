"""No file that existed before seqsync-compare is lost, whichever program would change it."""

import os
import re
import signal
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


@pytest.mark.parametrize(
    "code, verb",
    [
        ("import torch; torch.save({}, 'out/last.pt')", "overwrite"),
        ("from safetensors.numpy import save_file; save_file({}, 'out/last.pt')", "overwrite"),
        ("os.remove('out/step 9/model.pt')", "remove"),
        ("shutil.rmtree('out', ignore_errors=True)", "remove"),
        ("os.chdir('out'); open(b'last.pt', 'w')", "overwrite"),
        ("os.truncate('out/last.pt', 0)", "overwrite"),
        ("os.replace('out/log.txt', 'out/step 9/model.pt')", "overwrite"),
    ],
)
def test_python_is_stopped_without_seccomp(start, finish, out, code, verb):
    before = contents(out)
    process = start(sys.executable, "-c", f"import os, shutil; {code}", under=WITHOUT_SECCOMP)
    output = finish(process, 2)
    assert contents(out) == before
    assert "lacks the seccomp notifications" in output
    assert re.search(f"stopped before it could {verb} .*--overwrite.* out/step 9", output)


def test_a_harmless_command_runs_without_seccomp(start, finish, place, out):
    before = contents(out)
    code = (
        "import os, shutil; shutil.copytree('out', 'part'); os.rename('part', 'whole'); "
        "shutil.rmtree('whole'); open('out/log.txt', 'w'); os.system('echo > done')"
    )
    output = finish(start(sys.executable, "-c", code, under=WITHOUT_SECCOMP), 2)
    assert output.count("lacks the seccomp notifications") == 1
    assert "has written: done seqsync-compare:" in output and "stopped before" not in output
    assert contents(out) == before


def test_a_file_of_another_program_is_new_without_seccomp(start, finish, place, out):
    if not int(subprocess.check_output(["stat", "--format=%W", out])):
        pytest.skip("this file system does not record when a file was created")
    code = "import os; os.system('cp out/last.pt part'); os.rename('part', 'whole')"
    finish(start(sys.executable, "-c", code, under=WITHOUT_SECCOMP), 2)
    assert (place.folder / "whole").read_bytes() == (out / "last.pt").read_bytes()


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
