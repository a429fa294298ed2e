"""Lists the models that save too little on 2 mock GPUs, or whose collectives grow with length."""

import argparse
import gc
import json
import re
import tempfile
from pathlib import Path

import mock_gpu
import pytest
from suite import gpu_ranks

FAMILIES = "video diffusion", "audio diffusion", "speech", "vision-language"
LARGEST_SHARE = 0.7  # of the plain peak
LARGEST_GROWTH = 1.5  # of the collectives, at four times the length
LONGEST_INDEX = 400_000  # more than a case has tokens, but less than large checksums have
IMPORTS = "seqsync.torch._split.calls.watching", "seqsync.torch._models.transformers.family"
SETTINGS = mock_gpu.settings(without_values=1, memory_mib=400_000, longest_index=LONGEST_INDEX)


def run(name, source, deadline):
    from long_models import steps

    build, inputs = source.load(name)
    gc.freeze()  # or the ranks' collectors would copy every page
    with tempfile.TemporaryDirectory() as folder:
        arguments = build, inputs, Path(folder), deadline
        ranks = gpu_ranks.run_on_gpus(steps.measure, *arguments, env=SETTINGS, imports=IMPORTS)
    return ranks[0] | {"split": max(rank["split"] for rank in ranks)}


def findings(result):
    few, many = result["collectives"]
    if result["split"] > result["plain"]:
        yield "FAULT: above the plain peak"
    elif result["split"] > LARGEST_SHARE * result["plain"]:
        yield f"over {LARGEST_SHARE} of the plain peak"
    if many > LARGEST_GROWTH * few:
        yield "the collectives grow"


def line(name, result):
    if "error" in result:
        return f"{name:30} FAILED: {result['error'].strip().splitlines()[-1][:200]}"
    plain, split = result["plain"] / 2**30, result["split"] / 2**30
    few, many = result["collectives"]
    figures = f"{plain:9.2f} {split:9.2f} {split / plain:5.2f} {few:5} {many:5}"
    return f"{name:30} {figures}  {', '.join(findings(result))}".rstrip()


def arguments():
    parser = argparse.ArgumentParser(prog="tests/bench/long-models", description=__doc__)
    parser.add_argument("--only", type=re.compile, default="", help="a pattern in the names")
    parser.add_argument("--json", type=Path, help="also gets tracebacks and the texts of explain")
    parser.add_argument("--deadline", type=int, default=300, help="seconds for each model")
    return parser.parse_args()


def main():
    args = arguments()
    gpu_ranks.prepare_to_fork()  # before a library asks for GPUs
    from model_sweep import catalogue

    from long_models import diffusion, multimodal

    sources = {name: source for source in (multimodal, diffusion) for name in source.RECIPES}
    results = {}
    print(f"{'model':30} plain GiB split GiB share collectives at 1/4 and all of the length")
    for name in filter(args.only.search, sources):
        try:
            results[name] = run(name, sources[name], args.deadline)
        except (Exception, pytest.fail.Exception) as error:
            results[name] = {"error": f"{type(error).__name__}: {error}"}
        print(line(name, results[name]), flush=True)
        if args.json:
            args.json.write_text(json.dumps(results, indent=1) + "\n")
    wanted = (case.name for case in catalogue.cases().values() if case.family in FAMILIES)
    if missing := [name for name in wanted if name not in sources and args.only.search(name)]:
        print("without a recipe at real size:", ", ".join(missing))
    return not results or any("error" in x or x["split"] > x["plain"] for x in results.values())
