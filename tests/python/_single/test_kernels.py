"""Kernels, rules, quantized weights, masks and offloading stay split under SEQSYNC_SPLIT=single."""

import itertools
import shutil

import pytest
from _sharded.kernels.libraries import INSTALLED, STAND_INS

from .running import CPUS, GPUS, SCRIPTS, THREE_CPUS, check, on

pytestmark = pytest.mark.slow

# Helpers run it too, and so can launch Triton's kernels.
SITECUSTOMIZE = """
import importlib, os
from seqsync._patching import after_import

os.environ["TRITON_INTERPRET"] = "1"
after_import("triton", lambda _: importlib.import_module("triton_on_cpus"))
"""
OWN_CODE = "helpers run no code from the script's own files"
FORMS = "function", "Scale", "operator"
RULES = "pattern", "names", "replacement"


def check_split(place, machine, expected, gathers=None, has_libraries=False):
    """Checks the cases as `check` does. Only those in `gathers` may gather, and only for those."""
    packages = place.folder / "site-packages"  # Helpers take the files in it for libraries.
    shutil.copytree(STAND_INS, packages)
    shutil.copy(SCRIPTS / "scaling.py", packages / "installed_scaling.py")
    folders = [packages, SCRIPTS.parents[1], place.environment["PYTHONPATH"]]
    if has_libraries:
        if not INSTALLED.is_dir():
            pytest.skip("deploy/install-kernel-libraries has not run")
        shutil.copy(STAND_INS.with_name("interpreter.py"), packages / "triton_on_cpus.py")
        (packages / "sitecustomize.py").write_text(SITECUSTOMIZE)
        folders.append(INSTALLED)
    variables = {"SEQSYNC_SPLIT_ABOVE": 0, "PYTHONPATH": ":".join(map(str, folders))}
    cases = check(place, machine, "fused_kernels.py", expected, **variables)

    found = {name: set().union(*case.notes("gathers")) for name, case in cases.items()}
    assert {name: x for name, x in found.items() if x} == (gathers or {})
    whole = {name: case.notes("whole FLOPs") for name, case in cases.items() if not found[name]}
    assert all(x and not any(x) for x in whole.values()), whole
    return cases


def each(names, splits=2):
    return dict.fromkeys(names.split(), splits)


def samples(names):
    return {f"sample_{name}": 1 for name in names.split()}


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2-cpus"])
@on(CPUS, THREE_CPUS)
def test_attention_kernels_rules_and_checkpoints(place, machine):
    expected = each("flash_in_checkpoint sage_imported_late xformers_in_checkpoint flex")
    expected |= each("installed_function_names installed_Scale_pattern installed_operator_pattern")
    expected |= each("own_Scale_replacement module_in_place registered_checkpoint on_host")
    expected["own_Scale_pattern"] = 2, f"Scale .* {OWN_CODE}"
    check_split(place, machine, expected, {"own_Scale_pattern": {"Scale"}})


@pytest.mark.prerelease
@on(CPUS, THREE_CPUS)
def test_further_kernels_and_rules(place, machine):
    expected = samples("flash_attention_2_varlen flash_attention_2_packed flash_attention_3")
    expected |= samples("flash_attention_4_varlen flash_attention_padding flash_attention_rotary")
    expected |= samples("xformers_attention") | each("flash_in_reentrant_checkpoint compiled_flex")
    expected |= {f"installed_{form}_{rule}": 2 for form, rule in itertools.product(FORMS, RULES)}
    expected |= {f"own_{form}_replacement": 2 for form in FORMS}
    check_split(place, machine, expected)


@pytest.mark.prerelease
@on(CPUS, GPUS)
def test_other_checkpoints_and_offloading(place, machine):
    expected = each("checkpoint_in_bytes selective_checkpoint checkpoint_wrapper offload_wrapper")
    expected |= each("checkpoints_on_host offloading_of_trl offloaded_weights layerwise_casting")
    expected |= each("deepspeed_checkpoint")
    expected["unknown_checkpoint"] = 2, "HostCheckpoint .* it is no known checkpoint"
    gathers = {"unknown_checkpoint": {"HostCheckpoint", "a checkpoint"}}
    check_split(place, machine, expected, gathers)


@pytest.mark.prerelease
@on(CPUS)
def test_liger_and_quantized_layers(place, machine):
    expected = each(
        "nf4 llm_int8 llm_int8_dequantized int8_weights float8_weights int8_activations"
    )
    expected |= each("float8_training float8_training_by_rows float8_casts", 1)
    expected |= each("qat_int8 qat_int4 qat_float8", 1)
    expected |= samples("liger_cross_entropy") | each("liger_llama")
    check_split(place, machine, expected, has_libraries=True)


@pytest.mark.prerelease
@on(CPUS, THREE_CPUS)
def test_padding_packing_windows_and_experts_in_transformers(place, machine):
    expected = each("qwen2_sdpa qwen2_flash_attention_2 qwen2_flex_attention gpt2_sdpa bert")
    expected |= each(
        "gemma2_flash_attention_2 mixtral_sdpa gpt_oss_flash_attention_3 bloom_eager tiled_loss"
    )
    cases = check_split(place, machine, expected)
    assert cases["tiled_loss"].notes("is deferred") == [True, True]
