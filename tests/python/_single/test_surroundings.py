"""Under SEQSYNC_SPLIT=single, a patch, a mode or a setting never acts on one shard only."""

import pytest

from .running import CPUS, GPUS, THREE_CPUS, check, on

pytestmark = pytest.mark.slow

PATCH = "in the script alone, since it calls a function of PyTorch that the script has replaced"
MODE = "since helpers lack the dispatch mode DoublingOperator"
HOOKS = "since helpers lack hooks on saved tensors"

# The split calls of each case, and its warnings
CASES = {
    "padded_encoder": 1,
    "patched_function": 1,
    "patch_inside_function": (1, f"multi_head_attention_forward .* {PATCH}"),
    "patch_below_function": (1, f"layer_norm .* {PATCH}"),
    "patch_with_state": 4,
    "replaced_kernel": (0, "runs unsplit, since helpers lack a replaced kernel of gelu"),
    "function_mode": 1,
    "function_mode_in_layer": 1,
    "dispatch_mode": (0, f"runs unsplit, {MODE}"),
    "dispatch_mode_in_layer": (1, f"gelu .* in the script alone, {MODE}"),
    "lossy_saving": (0, f"runs unsplit, {HOOKS}"),
    "lossy_saving_in_layer": (1, f"gelu .* in the script alone, {HOOKS}"),
    "autocast": 1,
    "autocast_around_loop": 2,
    "default_dtype": 2,
    "strict_determinism": 2,
    "dispatch_mode_in_backward": 1,
}


@pytest.mark.oldest
@pytest.mark.cases(in_ci=["2-cpus"])
@on(CPUS, THREE_CPUS, GPUS)
def test_patches_modes_and_settings(place, machine):
    cases = check(place, machine, "surroundings.py", CASES)
    (error,) = cases["dispatch_mode_in_backward"].notes("error")
    assert error.startswith("UnsupportedError: the dispatch mode DoublingOperator surrounds")
