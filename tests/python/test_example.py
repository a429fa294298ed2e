"""The fine-tuning example, on a tiny model with the tokenizer of the real one."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from _models.test_transformers import tiny
from transformers import AutoTokenizer

from seqsync import _library

EXAMPLE = Path(__file__).parents[2] / "client" / "python" / "examples" / "finetune.py"


def test_example_has_the_losses_of_one_process(tmp_path):
    assert len(EXAMPLE.read_text().splitlines()) <= 120
    tokenizer = AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    tokenizer.save_pretrained(tmp_path)
    tiny(vocab_size=len(tokenizer)).save_pretrained(tmp_path)
    text = tmp_path / "documents.txt"
    text.write_text("\ufeffone two three " * 40 + "\r\n \r\n" + "four five " * 9, newline="")

    def losses(launcher, *options):
        command = [*launcher, sys.executable, EXAMPLE, "--model", tmp_path, "--text", text]
        command += ["--steps", "3", "--losses", tmp_path / "losses.json", *options]
        subprocess.run(command, check=True, timeout=600)
        return json.loads((tmp_path / "losses.json").read_text())

    split = losses([_library.NATIVE / "bin" / "seqctl", "run", "-n", "2", "-w", "2", "--"])
    assert split == pytest.approx(losses([], "--unsplit"), rel=1e-5)
