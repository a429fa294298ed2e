"""Tells the code of libraries from that of the script.

The answer depends on the use: TRL's collectives are known, but its hooks count as the script's.
So the table has a column for each use, and the constants below say what a mark means.
"""

from __future__ import annotations

import functools
import os
import site
import sys
import sysconfig
import threading
import traceback
from types import FrameType

_TABLE = """
package             frames  collectives  hooks  functions  objects  globals  zero  outputs  callers
seqsync             x       x            x      x          x        x        x     x        x
torch               x       x            -      x          x        x        -     x        x
accelerate          x       x            x      x          x        x        -     -        x
deepspeed           -       x            x      x          x        x        x     x        -
colossalai          -       -            -      -          -        -        x     x        -
transformers        -       x            x      x          -        x        -     -        -
trl                 -       x            -      x          -        -        -     -        -
peft                -       -            x      x          -        x        -     -        -
diffusers           -       -            x      -          -        x        -     -        -
timm                -       -            -      -          -        x        -     -        -
torchvision         -       -            -      -          -        x        -     -        -
numpy               -       -            -      x          -        x        -     -        -
bitsandbytes        -       -            -      x          -        -        -     -        -
kernels             -       -            -      x          -        -        -     -        -
liger_kernel        -       -            -      x          -        -        -     -        -
torchao             -       -            -      x          -        -        -     -        -
typing_extensions   -       -            -      x          -        -        -     -        -
lightning           x       -            -      -          x        x        -     x        x
lightning_fabric    x       -            -      -          x        x        -     x        -
pytorch_lightning   x       -            -      -          x        x        -     -        -
lightning_utilities x       -            -      -          -        -        -     -        -
torchmetrics        x       -            -      -          -        -        -     -        -
triton              x       -            -      -          x        x        -     -        -
datasets            -       -            -      -          x        x        -     -        -
tokenizers          -       -            -      -          x        x        -     -        -
wandb               -       -            -      -          x        x        -     -        -
tqdm                x       -            -      -          x        x        -     -        -
loguru              -       -            -      -          x        x        -     -        -
contextlib          x       -            -      -          -        -        -     -        x
threading           x       -            -      -          -        -        -     -        -
einops              x       -            -      -          -        -        -     -        -
"""


def _marked(column: str) -> frozenset[str]:
    header, *rows = map(str.split, _TABLE.strip().splitlines())
    return frozenset(row[0] for row in rows if row[header.index(column)] == "x")


# Their frames only pass on a call of the script, so a message names the line of their caller.
SKIPPED_FRAMES = _marked("frames")
# They count processes throughout, or integrations/trainer.py adapts them.
KNOWN_COLLECTIVES = _marked("collectives")
# Their hooks on modules are known. For PyTorch, _models/call/hooks.py names single modules.
KNOWN_HOOKS = _marked("hooks")
# Inside a model of transformers, their functions do not rule out a shortcut.
KNOWN_FUNCTIONS = _marked("functions")
# Their objects, such as data sets, loggers and trainers, belong to the process and not to a batch.
PROCESS_OBJECTS = _marked("objects")
# Their global variables are not watched for the writes of a call.
UNWATCHED_GLOBALS = _marked("globals")
# Under ZeRO, their hooks on weights only move gradients. Any other hook was chosen by the script.
ZERO_HOOKS = tuple(f"{package}." for package in _marked("zero"))
# Their hooks on outputs only start work before the backward pass, whatever the gradient is.
OUTPUT_HOOKS = _marked("outputs")
# A collective that they run belongs to their caller.
COLLECTIVE_CALLERS = _marked("callers")


def package_of(module_name: str) -> str:
    return module_name.partition(".")[0]


def is_installed(file: str) -> bool:
    """Returns whether `file` lies in a folder into which Python's packages are installed.

    The source of an editable installation does not, and so counts as a part of the script.
    """
    return os.path.normpath(file).startswith(_installation_folders(tuple(sys.path)))


def caller_line(default: str | None = None) -> str:
    """Returns the file and the line of the innermost caller outside PyTorch and seqsync."""
    frame = sys._getframe()
    while frame.f_back and is_skipped(frame):
        frame = frame.f_back
    if default is not None and is_skipped(frame):
        return default
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def is_of_seqsync(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("seqsync.")


def is_skipped(frame: FrameType) -> bool:
    """Returns whether a message skips `frame`. It runs often, so it calls no helper."""
    return str(frame.f_globals.get("__name__")).partition(".")[0] in SKIPPED_FRAMES


def script_place() -> tuple[str, int] | None:
    """Returns the innermost file and line of the user's own code, for a message.

    A thread of seqsync or of autograd may have none, while the main thread waits for it.
    """
    # A variable that held this function's frame would keep all callers' tensors in a cycle.
    stacks = [traceback.walk_stack(sys._getframe(1))]
    main = threading.main_thread().ident or 0
    if main != threading.get_ident():
        stacks.append(traceback.walk_stack(sys._current_frames().get(main)))
    for stack in stacks:
        for frame, line in stack:
            file = frame.f_code.co_filename
            package = package_of(str(frame.f_globals.get("__name__")))
            is_known = package in SKIPPED_FRAMES or package in sys.stdlib_module_names
            if not (is_known or file.startswith("<") or is_installed(file)):
                return file, line
    return None


def with_script_line(line: str) -> str:
    """Adds the user's own line to a running `line` of a library, which the user cannot change."""
    place = script_place() if is_installed(line) else None
    return f"{line} (called from {place[0]}:{place[1]})" if place else line


@functools.lru_cache(maxsize=1)
def _installation_folders(search_path: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the installation folders of this interpreter, and of others on its `search_path`.

    Spack, Nix and `uv run --with` add the folders of other prefixes, which have the names that
    Python's installation schemes prescribe. Any other folder is watched as the script's is.
    """
    folders = {*site.getsitepackages(), site.getusersitepackages()}
    folders.update(sysconfig.get_path(name) for name in ("purelib", "platlib"))
    for entry in search_path:
        folder = os.path.abspath(str(entry))
        if os.path.basename(folder) in ("site-packages", "dist-packages"):
            folders.add(folder)
    return tuple(os.path.normpath(folder) + os.sep for folder in folders if folder)
