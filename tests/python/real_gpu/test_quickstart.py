"""The comparison of `deploy/quickstart --task pytorch`, without a download."""

import shutil
from pathlib import Path

import pytest
import tokenizers
import transformers
from compare.commands import COMPARE, TORCHRUN, report_in

import real_gpu

TRAINER = Path(__file__).parents[3] / "client/python/examples/stock_trainer.py"
SMOL_LM2 = {
    "vocab_size": 49152,
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_hidden_layers": 30,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": True,
}


def save_model(folder):
    """It has SmolLM2's sizes, random weights, and a token for each byte."""
    transformers.set_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**SMOL_LM2)).save_pretrained(folder)
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {letter: number for number, letter in enumerate(alphabet)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)


@pytest.mark.gpu
def test_the_stock_trainer_gets_the_same_weights_in_less_memory(place, record_property):
    save_model(model := place.folder / "model")
    options = "--split=2", "--steps=2", "--report=report.json"
    trainer = TRAINER, "--steps=2", f"--model={model}", "--tokens=4096"
    variables = real_gpu.variables_for_launcher(2) | {
        "PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True",
        "USE_HUB_KERNELS": 0,
    }
    process = place.start(*COMPARE, *options, "--", *TORCHRUN, *trainer, **variables)
    output, progress = (text.decode() for text in process.communicate(timeout=300))
    logs = [path.read_text() for path in place.tmp.glob("seqsync-compare-*/*/output.txt")]
    for folder in place.tmp.glob("seqsync-compare-*"):
        shutil.rmtree(folder)
    assert "\nSAME" in output, "\n".join([*logs, progress, output])
    plain, split = (run["peak_bytes"] for run in report_in(place)["runs"][:2])
    record_property("peak_bytes", {"plain": plain, "split": split})
    assert split < 0.8 * plain
