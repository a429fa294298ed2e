"""Under SEQSYNC_SPLIT=single, every kind of backward pass has the plain run's gradients."""

import pytest

from .running import CPUS, FOUR_GPUS, GPUS, THREE_CPUS, check, on

pytestmark = pytest.mark.slow

ALONE = "Swish .* in the script alone, since it has no rule"
CHECKPOINTS = """no_checkpoint non_reentrant reentrant selective nested nested_reentrant mixed
    offloaded offloaded_inputs""".split()

# The split calls of each case, and its warnings
CASES = {
    **dict.fromkeys(CHECKPOINTS, 1),
    "unknown": (1, "OwnCheckpoint .* is no known checkpoint"),
    "function_non_reentrant": (1, ALONE),
    "inference": 2,
    "several_passes_non_reentrant": 3,
    "grad_of_hidden_state": 1,
    "gradient_penalty": 1,
    "hessian_times_vector": 1,
    "tensor_hooks": 1,
    "module_hooks": 1,
    "large_dropout": 1,
    "shared_memory": 2,
    "write_to_weights_no_checkpoint": 1,
    "write_to_weights_non_reentrant": 1,
    "write_in_hook": 1,
    "write_to_input": 1,
}


@pytest.mark.oldest
@pytest.mark.cases(in_ci=["2-cpus"])
@on(CPUS, THREE_CPUS, GPUS, FOUR_GPUS)
def test_checkpoints_hooks_and_derivatives(place, machine):
    cases = check(place, machine, "passes.py", CASES)
    (error,) = cases["write_to_input"].notes("error")
    assert error.startswith("UnsupportedError: since the call at")
    assert "has changed through .data" in error
    # Equal masks in two layers, or in two shards, would keep 3/4 of their product.
    (shares,) = cases["large_dropout"].notes("kept shares")
    assert shares == pytest.approx([3 / 4, 9 / 16, 9 / 16], abs=0.005)


@pytest.mark.prerelease
@on(CPUS, GPUS)
def test_each_checkpoint_with_functions_and_writes(place, machine):
    expected = {f"{x}_{y}": 1 for x in ("function", "write_to_weights") for y in CHECKPOINTS}
    expected["function_no_checkpoint"] = 1, ALONE  # which comes only once
    # PyTorch refuses `autograd.grad` or a second pass for the other kinds.
    expected |= {f"several_passes_{x}": 3 for x in ("no_checkpoint", "nested", "offloaded_inputs")}
    check(place, machine, "passes.py", expected)
