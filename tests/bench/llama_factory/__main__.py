"""Compares `llamafactory-cli train` on 2 ranks with one process that does not use seqsync.

Each case trains for 4 steps in f32, with LLaMA-Factory's default checkpointing, and evaluates.
The losses and weights are those that LLaMA-Factory saves. The other rows are the worst that
`explain` gives for any rank and step, also of the reference model. Nothing is timed.
"""

import argparse
import json
import os
import platform
import signal
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

import inputs
import safetensors.torch
import torch
import yaml

RANKS = 2
ENGINES = {"ddp": {"use_cpu": True}, "zero-3": {"deepspeed": "zero-3.json"}}
LIBRARIES = "llamafactory", "torch", "transformers", "trl", "accelerate", "peft", "deepspeed"
DEADLINE_S = 900  # In its first run on CPUs, DeepSpeed compiles an extension.


def environment(folder, is_split):
    variables = dict(os.environ, HF_HOME=str(folder / "cache"), HF_HUB_OFFLINE="1")
    variables["PATH"] = f"{Path(sys.executable).parent}:{variables['PATH']}"
    variables.pop("SEQSYNC_CP_SIZE", None)
    if is_split:
        variables["SEQSYNC_CP_SIZE"] = str(RANKS)
        # By itself, LLaMA-Factory starts a rank for each GPU.
        variables["FORCE_TORCHRUN"] = "1"
        variables["NPROC_PER_NODE"] = str(RANKS)
        paths = [str(Path(__file__).parent / "observer"), variables.get("PYTHONPATH")]
        variables["PYTHONPATH"] = ":".join(filter(None, paths))
    return variables


def train(folder, name, settings, is_split):
    """Returns the run's output folder."""
    (folder / f"{name}.yaml").write_text(yaml.safe_dump(settings | {"output_dir": name}))
    log = folder / f"{name}.log"
    with log.open("w") as output:
        process = subprocess.Popen(
            ["llamafactory-cli", "train", f"{name}.yaml"],
            cwd=folder,
            env=environment(folder, is_split),
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        status = process.wait(DEADLINE_S)
    except BaseException:
        os.killpg(process.pid, signal.SIGTERM)  # torchrun then stops the ranks
        raise
    if status != 0:
        sys.exit(f"{log.read_text()}\n{name}: llamafactory-cli exited with {status}")
    return folder / name


def losses(run):
    history = json.loads((run / "trainer_state.json").read_text())["log_history"]
    values = [entry[key] for entry in history for key in ("loss", "eval_loss") if key in entry]
    return torch.tensor(values, dtype=torch.float64)


def weights(run):
    (file,) = run.glob("*.safetensors")
    tensors = safetensors.torch.load_file(file)
    return torch.cat([tensors[name].flatten() for name in sorted(tensors)])


def measure(run, reference, engine):
    """Yields the name, value, unit and upper limit of each figure."""
    steps = [json.loads(file.read_text()) for file in run.glob("explain-*.json")]
    if len(steps) != RANKS * inputs.COMMON["max_steps"]:
        sys.exit(f"{run.name}: the ranks reported {len(steps)} steps in all")
    if any(step["is_zero_3"] != (engine == "zero-3") for step in steps):
        sys.exit(f"{run.name}: the model did not run under {engine}")

    yield "error of a loss", (losses(run) - losses(reference)).abs().max().item(), "absolute", 1e-5
    error = (weights(run) - weights(reference)).abs().max().item()
    yield "error of a weight", error, "absolute", 1e-5
    yield "FLOPs not split", 1 - min(step["split_share"] for step in steps), "ratio", 0.01
    yield "activations of a rank", max(step["activation_share"] for step in steps), "ratio", 0.6
    yield "gathered in a call", max(step["gathered_bytes"] for step in steps) / 1024, "KiB", 16


def rows_of(folder, case, engines):
    settings = inputs.CASES[case]
    reference = train(folder, case, settings | {"use_cpu": True}, is_split=False)
    print(f"{case}, one process: losses", *(f"{x:.6f}" for x in losses(reference)))
    for engine in engines:
        run = train(folder, f"{case}-{engine}", settings | ENGINES[engine], is_split=True)
        for name, value, unit, target in measure(run, reference, engine):
            yield {
                "name": f"{case}, {engine}: {name}",
                "value": value,
                "unit": unit,
                "spread": 0,
                "target": target,
                "ok": value <= target,
            }


def main():
    parser = argparse.ArgumentParser(prog="llama-factory", description=__doc__)
    parser.add_argument("--only", action="append", choices=inputs.CASES)
    parser.add_argument("--engine", action="append", choices=ENGINES)
    parser.add_argument("--keep", metavar="FOLDER", type=Path, help="leave the runs there")
    parser.add_argument("--json", metavar="FILE", help="also write the rows there")
    args = parser.parse_args()
    if args.keep and args.keep.exists():
        parser.error(f"--keep needs a new folder, but {args.keep} exists")

    versions = {library: version(library) for library in LIBRARIES}
    print(", ".join(f"{library} {number}" for library, number in versions.items()))
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(args.keep or temporary).resolve()
        inputs.write(folder)
        for case in args.only or inputs.CASES:
            for row in rows_of(folder, case, args.engine or ENGINES):
                verdict = f"target {row['target']}, {'met' if row['ok'] else 'MISSED'}"
                print(f"{row['name']:44}{row['value']:9.3g} {row['unit']:9}{verdict}", flush=True)
                rows.append(row)
    if args.json:
        machine = {"system": platform.platform(), "gpu": "none", **versions}
        Path(args.json).write_text(json.dumps({"machine": machine, "rows": rows}, indent=1))
    return 0 if all(row["ok"] for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
