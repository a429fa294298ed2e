"""`worker.py SCRIPT RANK STEP` runs SCRIPT, and kills RANK once, in the save after STEP."""

import gc
import json
import os
import resource
import runpy
import signal
import sys
from pathlib import Path

import torch
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook


def die(*_):
    """Leaves a mark, since torchrun may name another rank that has failed as a result."""
    Path(f"killed{os.environ['RANK']}").touch()
    os.kill(os.getpid(), signal.SIGKILL)


def die_in_next_write():
    """The kernel sends SIGXFSZ once a part of the file is written."""
    signal.signal(signal.SIGXFSZ, die)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))


def train(script, fatal_step=None):
    """Returns the steps that this process has made, and its final weights."""
    steps = []

    def after_step(optimizer, *_):
        if optimizer.param_groups[0]["lr"]:  # get_state_dict makes an empty step
            steps.append(int(next(iter(optimizer.state.values()))["step"]))
            if steps[-1] == fatal_step:
                die_in_next_write()

    register_optimizer_step_post_hook(after_step)
    names = runpy.run_path(str(Path(__file__).with_name(script)))
    weights = [
        p.full_tensor() if isinstance(p, DTensor) else p for p in names["model"].parameters()
    ]
    return {"steps": steps, "weights": [weight.tolist() for weight in weights]}


if __name__ == "__main__":
    gc.disable()  # which shortens the imports
    script, victim, step = sys.argv[1:]
    rank = os.environ["RANK"]
    dies = rank == victim and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    result = train(script, int(step) if dies else None)
    Path(f"result{rank}.json").write_text(json.dumps(result))
    torch.distributed.destroy_process_group()
    gc.freeze()  # and the exit
