"""Scripts for one GPU get the plain run's numbers, output and files under SEQSYNC_SPLIT=single."""

import re

import pytest
from _sharded.kernels.libraries import INSTALLED
from support.processes import finish
from support.versions import has

from .running import CPUS, FOUR_GPUS, GPUS, THREE_CPUS, check, on, shortened, variables_for

pytestmark = pytest.mark.slow

ALONE = "Swish .* in the script alone, since it has no rule"
CHECKPOINTS = """no_checkpoint non_reentrant reentrant nested nested_reentrant mixed
    offloaded offloaded_inputs""".split()
CHECKPOINTS += ["selective"] * has("torch", "2.5")
PATCH = "in the script alone, since it calls a function of PyTorch that the script has replaced"
MODE = "since helpers lack the dispatch mode DoublingOperator"
HOOKS = "since helpers lack hooks on saved tensors"

# The split calls of each case, and its warnings
LOOPS = {
    "variables": 4,
    "late_lora": 4,
    "patched_library": 4,
    "weight_outside_the_model": 4,
    "swapped_average": 8,
    "block_swapping": 4,
    "own_arguments": 4,
    "sparse_gradients": 4,
    "weight_hooks": 4,
    "other_thread": 4,
    "notebook": 4,
    "rearranged_weights": 4,
    "replaced_weight": 4,
    "cast_between_calls": 4,
    "swapped_adapters": 4,
    "reordered_after_call": 4,
    "own_vae": 2,
    "global_hook": 4,
    "temporary_hook": 8,
    "step_cache": 6,
    "effects": 4,
    "all_children": 5,
}
SURROUNDINGS = {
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
    "lossy_methods": 0,
    "lossy_saving_in_layer": (1, f"gelu .* in the script alone, {HOOKS}"),
    "autocast": 1,
    "autocast_around_loop": 2,
    "default_dtype": 2,
    "precision_of_einsum": 1,
    "strict_determinism": 2,
    "dispatch_mode_in_backward": 1,
}
PASSES = {
    **dict.fromkeys(CHECKPOINTS, 1),
    "unknown": (1, "OwnCheckpoint .* is no known checkpoint"),
    "function_non_reentrant": (1, ALONE),
    "inference": 2,
    "several_passes_non_reentrant": 3,
    "grad_of_hidden_state": 1,
    "gradient_penalty": 1,
    "hessian_times_vector": 1,
    "variables_of_the_thread": 1,
    "transforms_of_a_hidden_state": 1,
    "history_in_a_closure": 1,
    "grad_in_a_checkpoint": 1,
    "write_under_vmap": 1,
    "tensor_hooks": 1,
    "module_hooks": 1,
    "output_that_the_model_uses": 1,
    "unused_input": 1,
    "conjugate_table": 1,
    "comparisons": 1,
    "old_module_hook": (0, "runs unsplit, since it has a hook from register_backward_hook"),
    "large_dropout": 1,
    "shared_memory": 2,
    "write_to_weights_no_checkpoint": 1,
    "write_to_weights_non_reentrant": 1,
    "write_in_hook": 1,
    "write_to_input": 1,  # It ends the helpers, and so is the last.
}


def check_refusal(case, pattern):
    (error,) = case.notes("error")
    assert re.match(f"UnsupportedError: {pattern}", error), error


@pytest.mark.oldest
@pytest.mark.cases(in_ci=["2-cpus"])
@on(CPUS, THREE_CPUS, GPUS, FOUR_GPUS)
def test_loops_patches_and_backward_passes(place, machine):
    expected = LOOPS | SURROUNDINGS | PASSES
    if machine.has_gpus:  # The mock cannot run the kernels of sparse tensors.
        del expected["sparse_gradients"]
    cases = check(place, machine, "loops.py", expected, **shortened(machine))
    check_refusal(cases["dispatch_mode_in_backward"], "the dispatch mode DoublingOperator")
    check_refusal(cases["write_to_input"], "since the call at .* has changed through .data")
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
    check(place, machine, "loops.py", expected, **shortened(machine))


@pytest.mark.prerelease
@on(CPUS, GPUS)
def test_a_pass_refuses_what_would_reach_one_shard_only(place, machine):
    expected = {"hook_on_node": 1, "new_data_of_a_weight": (1, "the script starts new helpers")}
    cases = check(place, machine, "loops.py", expected, **shortened(machine))
    check_refusal(cases["hook_on_node"], "a hook on the grad_fn of a sharded tensor")
    check_refusal(cases["new_data_of_a_weight"], "the script has assigned other values to .data")


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2-cpus"])
@on(CPUS, GPUS, FOUR_GPUS)
def test_what_runs_whole_or_uncompiled_says_so_once(place, machine):
    expected = {
        "checkpointed_model": (0, "runs unsplit, since it is checkpointed as a whole"),
        "compiled_layers": (4, "the compiled layers of Denoiser run uncompiled"),
        "compiled_model": (0, "compile each of its layers"),
        "data_parallel": (0, "SEQSYNC_SPLIT=auto"),
    }
    check(place, machine, "loops.py", expected, **shortened(machine))


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2-cpus"])
@on(CPUS, GPUS, FOUR_GPUS)
def test_transformers_trl_and_diffusers(place, machine):
    expected = {"trainer": 5, "padded_checkpoints": 1, "generate": 1}
    expected |= {"pipeline": 3, "wan_lora": 1, "first_block_cache": 6}
    if not machine.has_gpus:  # The mock cannot run the Triton kernel of TRL's loss.
        expected["trl"] = 5
    check(place, machine, "frameworks.py", expected)


@pytest.mark.prerelease
@on(THREE_CPUS, GPUS)
def test_further_padded_batches_and_step_caches(place, machine):
    expected = dict.fromkeys(["padded", "padded_reentrant", "padded_own_loss", "wan_encoder"], 1)
    expected |= dict.fromkeys(["mag_cache", "taylor_cache", "attention_cache"], 6)
    check(place, machine, "frameworks.py", expected)


@pytest.mark.prerelease
@on(GPUS, FOUR_GPUS)
def test_offloaded_pipelines(place, machine):
    expected = {"model_offload": 3, "sequential_offload": 3, "group_offload": 3, "float8": 4}
    check(place, machine, "frameworks.py", expected)


@pytest.mark.prerelease
@on(CPUS, THREE_CPUS)  # The mock cannot run the kernels of bitsandbytes.
def test_quantized_weights_and_an_8_bit_optimizer(place, machine):
    if not INSTALLED.is_dir():
        pytest.skip("deploy/install-kernel-libraries has not run")
    path = f"{INSTALLED}:{place.environment['PYTHONPATH']}"
    expected = {"four_bits": 4, "int8_subclass": 2, "float8": 4}
    check(place, machine, "frameworks.py", expected, PYTHONPATH=path)


@pytest.mark.thorough
def test_without_a_gpu_the_log_says_so(place):
    body = "from torch import nn; nn.Sequential(nn.Linear(2, 2))"
    _, log = finish(place.python(body, **variables_for(place, CPUS, "single")))
    assert "SEQSYNC_SPLIT=single finds no GPU" in log
