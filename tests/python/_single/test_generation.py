"""A server for generation and step caches stay split under SEQSYNC_SPLIT=single."""

import mock_gpu
import pytest

from .running import GPUS, check, run

pytestmark = pytest.mark.slow

# A stand-in with the operators of comfy-kitchen 0.2, which chooses a backend at each call
KITCHEN = """
import torch
from torch import Tensor

class Registry:
    def __init__(self):
        self.disabled = set()

registry = Registry()

@torch.library.custom_op("comfy_kitchen::adaln", mutates_args=())
def adaln(x: Tensor, scale: Tensor, shift: Tensor, eps: float) -> Tensor:
    assert "broken" in registry.disabled
    return torch.layer_norm(x, x.shape[-1:], eps=eps) * (1 + scale) + shift

@torch.library.custom_op("comfy_kitchen::apply_rope1", mutates_args=())
def apply_rope1(x: Tensor, freqs_cis: Tensor) -> Tensor:
    return (freqs_cis * x.unflatten(-1, (-1, 1, 2))).sum(-1).flatten(-2)
"""
WAYS = """lora_between_calls float8_with_lora_at_each_use float8_products offloaded
    in_foreign_memory kernels_with_a_disabled_backend""".split()
CACHES = "mag_cache", "first_block", "taylor_seer", "pyramid", "faster_cache"


@pytest.mark.thorough
def test_the_weights_and_kernels_of_a_server(place):
    packages = place.folder / "site-packages"  # Helpers take the files in it for libraries.
    packages.mkdir()
    (packages / "comfy_kitchen.py").write_text(KITCHEN)
    place.environment["PYTHONPATH"] += f":{packages}"
    variables = mock_gpu.settings(link=1e9) | {"SEQSYNC_SPLIT_ABOVE": 0}
    cases = check(place, GPUS, "generation.py", dict.fromkeys(WAYS, 2), **variables)
    assert cases["lora_between_calls"].notes("allocator") == ["native"]
    for name, case in cases.items():
        assert case.notes("gathers") == [[], []], name


@pytest.mark.prerelease
@pytest.mark.needs_mock("a real width without values")
def test_step_caches_stay_sharded_at_720p(place):
    settings = mock_gpu.settings(without_values=1)
    plain = run(place, GPUS, "generation.py", *CACHES, split="", **settings).cases
    split = run(place, GPUS, "generation.py", *CACHES, split="single", **settings).cases
    for name in CACHES:
        computed = len(plain[name].notes("computed"))
        assert 0 < computed < split[name].splits == 8, name
        assert split[name].notes("computed") == ["Sharded"] * computed, name
        assert split[name].results["peak"] <= 0.7 * plain[name].results["peak"], name
