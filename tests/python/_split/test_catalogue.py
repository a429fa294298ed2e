"""A sample of the models of tests/bench/models has the results of plain DDP under SEQSYNC_SPLIT."""

import pytest
import torch.distributed as dist
from model_sweep import catalogue, measure
from support.parity import TOLERANCE
from support.split.variable import set_variable

# The models of a group share one launch.
GROUPS = {
    "usual": "Wan whisper:speech",
    "text": "llama deepseek_v3 gpt_oss modernbert:masked gemma3:image",
    "media": "wav2vec2 parakeet_ctc SD3 CogVideoX StableAudioDiT",
    "plain": """plain:conformer plain:nanogpt plain:encoder plain:unet plain:stdit plain:moe
        plain:linear-attention""",
    "further text": "mamba2 qwen3_5_text nemotron_h t5:seq2seq qwen2_vl:image qwen3_vl:image",
    "further media": "vits Flux HunyuanVideo LTX2Video Mochi",
}


def compare(names, padded):
    plain = {name: measure.in_ddp(name, padded) for name in names}
    set_variable(dist.get_world_size())
    for name in names:
        split = measure.in_ddp(name, padded)
        error, place = measure.error(split.values, plain[name].values)
        assert error <= TOLERANCE, f"{name}: {place} is off by {error:.1e}"
        assert split.reported_share >= 0.9, name


def check(launch, names, padded=False, workers=2):
    for name in names:
        catalogue.instance(name)  # This imports its library before the fork.
    launch(compare, names, padded, workers=workers)


@pytest.mark.cases(
    thorough=["text", "media", "plain"], prerelease=["further text", "further media"]
)
@pytest.mark.parametrize("group", GROUPS)
def test_models_are_right_and_split(launch, group):
    check(launch, GROUPS[group].split())


@pytest.mark.prerelease
def test_padded_batches_on_three_ranks(launch):
    check(launch, ["llama", "lfm2", "bart:seq2seq"], padded=True, workers=3)
