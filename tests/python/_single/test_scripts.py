"""Scripts for one GPU get the plain run's numbers, output and files under SEQSYNC_SPLIT=single."""

import pytest
from _sharded.kernels.libraries import INSTALLED
from support.processes import finish

from .running import CPUS, FOUR_GPUS, GPUS, THREE_CPUS, check, on, variables_for

pytestmark = pytest.mark.slow

# The split calls of each case, and its warnings
LOOPS = {
    "variables": 4,
    "late_lora": 4,
    "patched_library": 4,
    "weight_outside_the_model": 4,
    "swapped_average": 8,
    "block_swapping": 4,
    "own_arguments": 4,
    "sparse_gradients": (4, "embedding .* the sum of its gradients would be dense"),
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
# The drawn scripts make such changes too.
OUTSIDE_CI = """patched_library notebook rearranged_weights replaced_weight swapped_adapters
    reordered_after_call global_hook temporary_hook""".split()


@pytest.mark.oldest
@pytest.mark.cases(in_ci=["2-cpus"])
@on(CPUS, THREE_CPUS, GPUS, FOUR_GPUS)
def test_loops_that_change_their_model(place, machine):
    expected = {name: x for name, x in LOOPS.items() if machine != CPUS or name not in OUTSIDE_CI}
    if machine.has_gpus:  # The mock cannot run the kernels of sparse tensors.
        del expected["sparse_gradients"]
    check(place, machine, "loops.py", expected)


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
    check(place, machine, "loops.py", expected)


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
