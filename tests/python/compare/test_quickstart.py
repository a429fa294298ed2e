"""`deploy/quickstart --task pytorch` on mock GPUs, with a small model and this environment."""

import json
import shutil
import sys
from pathlib import Path

import pytest
from support.tiny_models import tiny
from transformers import AutoTokenizer

TOP = Path(__file__).parents[3]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

pytestmark = [pytest.mark.slow, pytest.mark.prerelease]


def prepare_clone(folder):
    shutil.copytree(TOP / "deploy", folder / "deploy")
    (folder / "deploy/make-venv").write_text("#!/bin/sh\n")
    (folder / "client").symlink_to(TOP / "client")
    (folder / ".cache").mkdir()
    (folder / ".cache/venv").symlink_to(sys.prefix)


def save_small_model(folder):
    """transformers prefers a folder with the model's name to the Hub."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL).train_new_from_iterator([""], 300)  # bytes
    tokenizer.save_pretrained(folder / MODEL)
    tiny(vocab_size=4096, num_hidden_layers=1).save_pretrained(folder / MODEL)


def run_quickstart(place, devices):
    prepare_clone(place.folder)
    command = sys.executable, TOP / "tests/python/mock_gpu/run", "deploy/quickstart"
    process = place.start(*command, "--task", "pytorch", CUDA_VISIBLE_DEVICES=devices)
    output, errors = (text.decode() for text in process.communicate(timeout=900))
    for logs in place.tmp.glob("seqsync-compare-*"):
        shutil.rmtree(logs)
    print(output, errors)
    assert process.returncode == 0
    return output


def test_two_gpus_show_the_saving_and_the_report_is_requested(place):
    save_small_model(place.folder)
    output = run_quickstart(place, "0,1")
    assert "\nSAME" in output
    report = json.loads((place.folder / "out/report.json").read_text())
    assert len(report["gpus"]) == 2
    plain, split = (run["peak_bytes"] for run in report["runs"][:2])
    assert split < 0.8 * plain
    assert f"send us {place.folder}/out/report.json" in output


def test_one_gpu_stays_unused(place):
    stand_in = place.folder / "stand-in.sh"
    stand_in.write_text('seqsync-compare() { echo "GPUs: [$CUDA_VISIBLE_DEVICES]"; exit; }')
    place.environment["BASH_ENV"] = str(stand_in)
    output = run_quickstart(place, "0")
    assert "two ranks would need two GPUs" in output
    assert "GPUs: []" in output
    assert "--tokens" not in output
