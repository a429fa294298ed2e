"""The fine-tuning example, on a tiny model with the tokenizer of the real one."""

import json
import runpy
import sys
from pathlib import Path

import pytest
from support.tiny_models import tiny
from transformers import AutoTokenizer

EXAMPLE = Path(__file__).parents[3] / "client" / "python" / "examples" / "finetune.py"


def run(*arguments):
    sys.argv = [EXAMPLE.name, *map(str, arguments)]
    sys.path.insert(0, str(EXAMPLE.parent))  # as python does for a script
    runpy.run_path(EXAMPLE, run_name="__main__")


@pytest.mark.thorough
@pytest.mark.slow
def test_example_has_the_losses_of_one_process(ranks, tmp_path):
    tokenizer = AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    tokenizer.save_pretrained(tmp_path)
    tiny(vocab_size=len(tokenizer)).save_pretrained(tmp_path)
    text = tmp_path / "documents.txt"
    text.write_text("\ufeffone two three " * 40 + "\r\n \r\n" + "four five " * 9, newline="")

    def losses(workers, *options):
        options += "--model", tmp_path, "--text", text, "--steps", 3
        ranks(run, *options, "--losses", tmp_path / "losses.json", nodes=workers, workers=workers)
        return json.loads((tmp_path / "losses.json").read_text())

    whole = losses(1, "--unsplit")
    assert whole[2] < whole[0] * (1 - 1e-4)  # the same document: the updates exceed the tolerance
    assert losses(2) == pytest.approx(whole, rel=1e-5)
