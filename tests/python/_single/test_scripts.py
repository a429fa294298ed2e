"""Scripts for one GPU get the plain run's numbers, output and files under SEQSYNC_SPLIT=single."""

import re

import pytest
from _sharded.kernels.libraries import INSTALLED
from support.processes import finish

from .running import CPUS, FOUR_GPUS, GPUS, THREE_CPUS, compare, on, routes, start, variables_for

pytestmark = pytest.mark.slow

# The turns of each case, and the new copies that it needs
LOOPS = {
    "variables": (4, 0),
    "late_lora": (4, 1),
    "environment": (4, 0),
    "replaced_partial": (4, 1),
    "patched_library": (4, 2),
    "hidden_weight": (4, 1),
    "swapped_average": (8, 0),
    "block_swapping": (4, 0),
    "own_arguments": (4, 0),
    "sparse_gradients": (4, 0),
    "weight_hooks": (4, 0),
    "other_thread": (4, 0),
    "implicit_methods": (4, 0),
    "notebook": (4, 1),
    "rearranged_weights": (4, 3),
    "swapped_adapters": (4, 1),
    "reordered_after_call": (4, 0),
    "local_class": (4, 0),
    "own_vae": (2, 0),
    "global_hook": (4, 0),
    "replaced_weight": (4, 1),
    "settings_in_backward": (4, 0),
    "uncalled_library": (4, 0),
}
# What the one warning of each case says
WHOLE = {
    "temporary_hook": "still needs the helpers' copy",
    "alias_of_a_function": "different values to the backward method",
    "alias_as_default": "call it by its class",
    "module_argument": "one of its arguments is a Identity",
    "network": "calls sendto",
    "native_write": "uses sqlite3.connect",
    "imported_ctypes": "uses ctypes",
    "alias_of_system": "uses system",
    "native_in_list": "uses commands",
    "native_as_default": "in a default of",
    "native_beside_type": "may use command,",
    "open_database": "uses database.execute|Connection cannot be sent",  # by the first rank there
    "file_in_backward": "writes a file",
    "derivative": "torch.autograd.grad repeats the call",
    "compiled_model": "compile each of its layers",
    "data_parallel": "SEQSYNC_SPLIT=auto",
}


@pytest.mark.oldest
@pytest.mark.cases(prerelease=["3-cpus", "2-gpus", "4-gpus"])
@on(CPUS, THREE_CPUS, GPUS, FOUR_GPUS)
def test_loops_that_change_their_model(place, machine):
    expected = {name: (*counts, []) for name, counts in LOOPS.items()}
    if machine.has_gpus:  # The mock cannot run the kernels of sparse tensors.
        del expected["sparse_gradients"]
    assert routes(compare(place, machine, "loops.py", *expected)) == expected


@pytest.mark.thorough
@pytest.mark.cases(prerelease=["2-gpus", "4-gpus"])
@on(CPUS, GPUS, FOUR_GPUS)
def test_what_runs_whole_says_so_once_and_has_its_effects_once(place, machine):
    cases = compare(place, machine, "loops.py", *WHOLE)
    for name, cause in WHOLE.items():
        count = 2 if name == "file_in_backward" else 1  # for that pass, and for the later calls
        are_named = [bool(re.search(cause, x)) for x in cases[name].warnings]
        assert are_named == [True] * count, cases[name].log
    assert cases["temporary_hook"].turns == 4


@pytest.mark.prerelease
@on(CPUS, GPUS, FOUR_GPUS)
def test_a_repeat_that_has_other_outputs_is_refused(place, machine):
    process, _ = start(
        place, machine, f"single:{machine.size}", "loops.py", "changed_before_repeat"
    )
    _, log = finish(process, 1)
    assert "UnsupportedError: an unsplit repeat of the call" in log


@pytest.mark.prerelease
@on(CPUS, GPUS, FOUR_GPUS)
def test_compiled_layers(place, machine):
    cases = compare(place, machine, "loops.py", "compiled_layers")
    assert routes(cases) == {"compiled_layers": (4, 0, [])}


@pytest.mark.thorough
@pytest.mark.cases(prerelease=["2-gpus", "4-gpus"])
@on(CPUS, GPUS, FOUR_GPUS)
def test_trainer_trl_and_a_pipeline_with_its_vae(place, machine):
    turns = {"trainer": 5, "pipeline": 3}
    if not machine.has_gpus:  # The mock cannot run the Triton kernel of TRL's loss.
        turns["trl"] = 5
    cases = compare(place, machine, "frameworks.py", *turns, "generate")
    (warning,) = cases.pop("generate").warnings
    assert "runs unsplit in calls with a cache" in warning
    assert routes(cases) == {name: (count, 0, []) for name, count in turns.items()}


@pytest.mark.prerelease
@on(GPUS, FOUR_GPUS)
def test_offloaded_pipelines(place, machine):
    expected = {
        "model_offload": (3, 0, []),
        "sequential_offload": (3, 0, []),
        "group_offload": (3, 1, []),  # Its first call finds the order of the layers.
        "float8": (4, 0, []),
    }
    assert routes(compare(place, machine, "frameworks.py", *expected)) == expected


@pytest.mark.prerelease
@on(CPUS, THREE_CPUS)  # The mock cannot run the kernels of bitsandbytes.
def test_quantized_weights_and_an_8_bit_optimizer(place, machine):
    if not INSTALLED.is_dir():
        pytest.skip("deploy/install-kernel-libraries has not run")
    path = f"{INSTALLED}:{place.environment['PYTHONPATH']}"
    names = "four_bits", "int8_subclass", "float8"
    cases = compare(place, machine, "frameworks.py", *names, PYTHONPATH=path)
    assert routes(cases) == dict(zip(names, [(4, 0, []), (2, 0, []), (4, 0, [])], strict=True))


@pytest.mark.thorough
def test_without_a_gpu_the_log_says_so(place):
    body = "from torch import nn; nn.Sequential(nn.Linear(2, 2))"
    _, log = finish(place.python(body, **variables_for(place, CPUS, "single")))
    assert "SEQSYNC_SPLIT=single finds no GPU" in log
