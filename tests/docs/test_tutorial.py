"""Follows docs/parallelize/tutorial.md as a reader does, and compares the output with the page.

A `python` block is the whole script, and a `diff` block changes it. A `console` block has a command
and the output of rank 0, in which "..." stands for any text.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

TOP = Path(__file__).resolve().parents[2]
PAGE = TOP / "docs/parallelize/tutorial.md"
FENCE = re.compile(r"^```(\w+)\n(.*?)^```$", re.M | re.S)
COMMAND = re.compile(r"\$ (?:python|torchrun --nproc-per-node (\d+)) train\.py")
DECIMAL = re.compile(r"\d+\.\d+")
GLOO_GREETING = re.compile(r"^\[Gloo\] Rank .*\n", re.M)  # which some versions of PyTorch print


@dataclass
class Launch:
    script: str
    ranks: int
    output: str


def patched(script: str, diff: str) -> str:
    for hunk in diff.split(" ...\n"):
        lines = hunk.splitlines(keepends=True)
        old = "".join(line[1:] for line in lines if not line.startswith("+"))
        new = "".join(line[1:] for line in lines if not line.startswith("-"))
        assert script.count(old) == 1, f"a reader cannot tell where this goes:\n{hunk}"
        script = script.replace(old, new)
    return script


def launches() -> Iterator[Launch]:
    script = ""
    for language, block in FENCE.findall(PAGE.read_text()):
        if language == "python":
            script = block
        elif language == "diff":
            script = patched(script, block)
        else:
            command, _, output = block.partition("\n")
            yield Launch(script, int(COMMAND.fullmatch(command)[1] or 1), output)


def assert_shows(shown: str, printed: str) -> None:
    """Lines may wrap elsewhere, and the last digit of a decimal may differ by one between CPUs."""
    patterns = []
    for passage in " ".join(shown.split()).split("..."):
        texts = DECIMAL.split(passage.strip())
        patterns.append(f"({DECIMAL.pattern})".join(map(re.escape, texts)))
    match = re.fullmatch(".*?".join(patterns), " ".join(printed.split()))
    assert match, f"the page shows:\n{shown}\nbut the script prints:\n{printed}"
    for expected, actual in zip(DECIMAL.findall(shown), match.groups(), strict=True):
        _, decimals = expected.split(".")
        assert float(actual) == pytest.approx(float(expected), abs=1.5 / 10 ** len(decimals))


def test_the_changes_add_up_to_the_example():
    *_, last = launches()
    example = ast.parse((TOP / "client/python/examples/tutorial.py").read_text())
    del example.body[0]  # its docstring
    assert ast.unparse(ast.parse(last.script)) == ast.unparse(example)


@pytest.mark.slow
@pytest.mark.prerelease
def test_the_script_prints_what_the_page_shows(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # The page shows the output of CPUs.
    subprocess.run([sys.executable, __file__, tmp_path], check=True, timeout=600)


def follow_the_page(folder: Path) -> None:
    """Runs in a fresh process, which imports PyTorch once and forks the ranks of every launch."""
    import torch
    import torch.distributed.checkpoint.state_dict
    from run_python import run_ranks

    saved = []
    for number, launch in enumerate(launches()):
        script = folder / str(number) / "train.py"
        script.parent.mkdir()
        script.write_text(launch.script)
        statuses = run_ranks(script, launch.ranks, capture=True)
        output = GLOO_GREETING.sub("", script.with_name("0.out").read_text())
        errors = script.with_name("0.err").read_text()
        assert set(statuses) == {0}, errors
        assert_shows(launch.output, output)
        assert "SeqsyncWarning" not in errors, errors
        saved.extend(script.parent.glob("model.pt"))

    # With FSDP2, the file must still have whole, plain tensors under the same names.
    *_, unsharded, sharded = (torch.load(path, weights_only=True) for path in saved)
    assert sharded.keys() == unsharded.keys()
    for name, weight in sharded.items():
        assert type(weight) is torch.Tensor
        assert weight.shape == unsharded[name].shape


if __name__ == "__main__":
    follow_the_page(Path(sys.argv[1]))
