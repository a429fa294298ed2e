"""Starts `seqsync-compare` on a trainer, and checks how it ends."""

import os
import re
import shutil

import pytest

from compare.commands import COMPARE


@pytest.fixture
def out(place):
    (place.folder / "out/step 9").mkdir(parents=True)
    (place.folder / "out/step 9/model.pt").write_bytes(os.urandom(1 << 20))
    (place.folder / "out/step 9/config.json").write_text("{}")
    (place.folder / "out/log.txt").write_text("old\n")
    (place.folder / "out/last.pt").symlink_to("step 9/model.pt")
    (place.folder / "out/empty").mkdir()
    return place.folder / "out"


@pytest.fixture
def start(place):
    def start_compare(*command, options=(), under=(), split="2"):
        place.environment |= {"OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu", "TOKEN": "a-secret"}
        options = ["--steps=3", "--report=report.json", *options]
        if split:
            options.insert(0, f"--split={split}")
        return place.start(*under, *COMPARE, *options, "--", *command)

    return start_compare


@pytest.fixture
def finish(place):
    """Returns the list of files and the output on one line. No process may be left."""

    def finish_compare(process, status):
        output, progress = (text.decode() for text in process.communicate(timeout=600))
        logs = [path.read_text() for path in place.tmp.glob("seqsync-compare-*/*/output.txt")]
        lists = "".join(x.read_text() for x in place.tmp.glob("seqsync-compare-*/files.txt"))
        print(progress + output, end="")
        for folder in re.findall(r"output.txt in (\S+)", progress):
            shutil.rmtree(folder)
        assert process.returncode == status, "\n".join([progress, output, *logs])
        place.wait_for_end("tee")
        assert place.processes() == []
        return " ".join(f"{lists} {progress} {output}".split())

    return finish_compare


@pytest.fixture
def in_helpers(place):
    """`in_helpers(code)` has each helper run that line as it starts."""

    def add(code):
        folder = place.folder / "site"
        folder.mkdir()
        text = f"import sys\nif 'single.serve' in ''.join(sys.orig_argv):\n    {code}\n"
        (folder / "sitecustomize.py").write_text(text)
        paths = str(folder), place.environment.get("PYTHONPATH")
        place.environment["PYTHONPATH"] = ":".join(filter(None, paths))

    return add
