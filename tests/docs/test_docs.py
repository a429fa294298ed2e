"""Runs the samples of README.md and docs/, and checks their links.

A comment on the line before a fenced block says how the block is tested:

    <!-- test: run -->          The `sh` or `python` block must succeed.
    <!-- test: quotes PATH -->  The block is a literal part of that file of the repository.

Other blocks are not tested. A `c` block must quote a file, which an `sh` block then compiles and
runs. Each `sh` block runs by itself under `bash -e -o pipefail`, in a scratch folder with links to
the top level of the repository. The programs of build/release are in PATH, and SEQSYNC_SOCKET and
SEQSYNC_ADMIN name an idle daemon. Each `python` block runs on two ranks; run_python.py lists the
names that it may use without defining them. The examples of the docstrings run in the same way.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import api
import pytest

TOP = Path(__file__).resolve().parents[2]
PAGES = [TOP / "README.md", TOP / "tests/bench/README.md", *sorted(TOP.glob("docs/**/*.md"))]
PAGES += (TOP / folder / "README.md" for folder in ("client/python/examples", "deploy", "tests"))
FENCE = re.compile(r"^(?:<!-- test: ([^\n]*) -->\n)?```(\w*)\n(.*?)^```$", re.M | re.S)


def blocks(language=r"\w*", marker=".*"):
    """(page:line, marker, code) of the fenced blocks that match both patterns."""
    for page in PAGES:
        text = page.read_text()
        for block in FENCE.finditer(text):
            if re.fullmatch(language, block[2]) and re.fullmatch(marker, block[1] or ""):
                line = text.count("\n", 0, block.start(3)) + 1
                yield f"{page.name}:{line}", block[1], block[3]


def each(found):
    return pytest.mark.parametrize("marker, code", [pytest.param(*b[1:], id=b[0]) for b in found])


def run(folder, *command):
    """`seqctl run` provides the daemon, and ends every process that the command leaves."""
    for name in "build", "client", "deploy", "include", "tests":
        (folder / name).symlink_to(TOP / name)
    programs = [TOP / "build/release" / name for name in ("client/ctl", "client/trainer", "daemon")]
    path = [*programs, Path(sys.executable).parent, os.environ["PATH"]]
    environment = {**os.environ, "PATH": os.pathsep.join(map(str, path))}
    command = [programs[0] / "seqctl", "run", "--", *command]
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=600)


@each(blocks("sh", "run"))
def test_shell(marker, code, tmp_path):
    run(tmp_path, "bash", "-e", "-x", "-o", "pipefail", "-c", code)


@pytest.mark.thorough
@pytest.mark.slow
def test_python(tmp_path):
    samples = {tmp_path / place: code for place, _, code in blocks("python", "run")}
    assert samples and api.examples()
    samples |= {tmp_path / name: code for name, code in api.examples().items()}
    for path, code in samples.items():
        path.write_text(code)
    run(tmp_path, sys.executable, Path(__file__).with_name("run_python.py"), *samples)


@each(blocks(marker="quotes .*"))
def test_quotation(marker, code):
    assert code in (TOP / marker.removeprefix("quotes ")).read_text()


def test_no_marker_is_ignored_and_all_c_is_quoted():
    tested = [*blocks("sh|python", "run"), *blocks(marker="quotes .*")]
    assert len(tested) == sum(page.read_text().count("\n<!-- test") for page in PAGES)
    assert [place for place, _, _ in blocks("c", "")] == []


def anchors(page):
    headings = re.findall(r"^#+ (.*)", FENCE.sub("", page.read_text()), re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links(page):
    prose = re.sub(r"`[^`]*`", "", FENCE.sub("", page.read_text()))
    broken = []
    for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", prose):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_commands_for_gpus_are_the_recommended_ones():
    """The pages on which a user with GPUs starts have the line in their first launch command."""
    recommended = re.compile(r"^export .*PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True", re.M)
    launch = re.compile(r"^(SEQSYNC_SPLIT=|seqsync-compare |torchrun )", re.M)
    pages = [TOP / "README.md", TOP / ".github/CONTRIBUTING.md"]
    pages += (TOP / f"docs/guide/{name}.md" for name in ("existing-trainers", "gpu", "launching"))
    for page in pages:
        samples = (
            code for _, language, code in FENCE.findall(page.read_text()) if language == "sh"
        )
        assert recommended.search(next(filter(launch.search, samples))), page


def test_lengths():
    assert len((TOP / "README.md").read_text().splitlines()) <= 110
    guide = [page.read_text() for page in TOP.glob("docs/guide/*.md")]
    assert len("".join(guide).splitlines()) <= 1600, "move exceptions and details to the reference"
