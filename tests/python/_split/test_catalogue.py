"""A sample of the models of tests/bench/models has the results of plain DDP under SEQSYNC_SPLIT."""

import pytest
import torch.distributed as dist
from model_sweep import catalogue, measure
from support.parity import TOLERANCE
from support.split.variable import set_variable

MODELS = """llama mamba2 qwen3_5_text deepseek_v3 gpt_oss nemotron_h t5:seq2seq modernbert:masked
    whisper:speech wav2vec2 parakeet_ctc vits qwen2_vl:image qwen3_vl:image gemma3:image
    Flux SD3 Wan CogVideoX
    HunyuanVideo LTX2Video Mochi StableAudioDiT plain:conformer plain:nanogpt plain:encoder
    plain:unet plain:stdit plain:moe plain:linear-attention""".split()
FOR_EVERY_COMMIT = "Wan", "whisper:speech"


def compare(name, padded):
    plain = measure.in_ddp(name, padded)
    set_variable(dist.get_world_size())
    split = measure.in_ddp(name, padded)
    error, place = measure.error(split.values, plain.values)
    assert error <= TOLERANCE, f"{place} is off by {error:.1e}"
    assert split.reported_share >= 0.9


def check(launch, name, padded=False, workers=2):
    catalogue.instance(name)  # This imports its library before the fork.
    launch(compare, name, padded, workers=workers)


@pytest.mark.cases(
    prerelease=[
        "mamba2",
        "qwen3_5_text",
        "nemotron_h",
        "t5:seq2seq",
        "vits",
        "qwen2_vl:image",
        "qwen3_vl:image",
        "Flux",
        "HunyuanVideo",
        "LTX2Video",
        "Mochi",
    ]
)
@pytest.mark.parametrize(
    "name",
    [pytest.param(x, marks=() if x in FOR_EVERY_COMMIT else pytest.mark.thorough) for x in MODELS],
)
def test_a_model_is_right_and_split(launch, name):
    check(launch, name)


@pytest.mark.prerelease
@pytest.mark.parametrize("name", ["llama", "lfm2", "bart:seq2seq"])
def test_padded_batches_on_three_ranks(launch, name):
    check(launch, name, padded=True, workers=3)
