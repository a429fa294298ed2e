"""Runs a tool's own command, and reads what the tool and the observer have written."""

import array
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

from tools import CP_SIZE, RANKS, SPLIT

HERE = Path(__file__).resolve().parent
DEADLINE_S = 900  # In its first run on CPUs, DeepSpeed compiles an extension.


class Run:
    """A finished run, whose output is in `folder`."""

    def __init__(self, folder):
        self.folder = folder
        self.ranks = [json.loads(x.read_text()) for x in sorted(folder.glob("rank-*.json"))]

    def logged(self, *keys):
        return [entry[key] for entry in self.ranks[0]["logs"] for key in keys if key in entry]

    def weights(self):
        final = list(self.folder.glob("*.safetensors"))
        (file,) = final or self.folder.glob("checkpoint-*/*.safetensors")  # as ms-swift saves them
        return read_weights(file)


def read_weights(file):
    """Returns the flat tensors of a safetensors file. Only the tools' environments have PyTorch."""
    content = file.read_bytes()
    end_of_header = 8 + int.from_bytes(content[:8], "little")
    header = json.loads(content[8:end_of_header])
    header.pop("__metadata__", None)
    data = content[end_of_header:]
    if any(x["dtype"] != "F32" for x in header.values()):
        sys.exit(f"{file} is not in f32")
    return {name: array.array("f", data[slice(*x["data_offsets"])]) for name, x in header.items()}


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


class Runner:
    """Runs `tool` in `folder`, from the environment of the interpreter `python`."""

    def __init__(self, tool, python, folder):
        self.tool = tool
        self.python = python
        self.folder = folder
        self._runs = {}  # Several cases have the same reference.

    def write_inputs(self):
        self.folder.mkdir(parents=True)
        self._call("inputs", [self.python, HERE / "inputs.py"], {})

    def train(self, name, settings, ranks, variable=None):
        key = json.dumps([settings, ranks, variable])
        if key not in self._runs:
            file = f"{name}.yaml"  # JSON is YAML too.
            (self.folder / file).write_text(json.dumps(settings | {"output_dir": name}, indent=1))
            paths = [str(HERE / "observer"), os.environ.get("PYTHONPATH")]
            variables = {"PYTHONPATH": ":".join(filter(None, paths))}
            if ranks == RANKS:
                variables |= self.tool.variables_for_ranks | {"MASTER_PORT": str(free_port())}
            if variable:
                variables[variable] = str(RANKS)
            self._call(name, self.tool.command.format(file).split(), variables)
            self._runs[key] = Run(self.folder / name)
        return self._runs[key]

    def _environment(self):
        inherited = {name: x for name, x in os.environ.items() if name not in (SPLIT, CP_SIZE)}
        return {
            **inherited,
            **self.tool.variables,
            "PATH": f"{self.python.parent}:{os.environ['PATH']}",
            "CUDA_VISIBLE_DEVICES": "",
            "OMP_NUM_THREADS": "1",
            "HF_HOME": str(self.folder / "cache"),
            "MODELSCOPE_CACHE": str(self.folder / "cache"),
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }

    def _call(self, name, command, variables):
        log = self.folder / f"{name}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self._environment() | variables,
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
            sys.exit(f"{log.read_text()}\n{name}: {command[0]} exited with {status}")
