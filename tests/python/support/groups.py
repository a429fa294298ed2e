"""Process groups for ranks, and what `seqctl` says about them."""

import os
import subprocess
from pathlib import Path

import torch.distributed as dist

from seqsync import _library


def gloo(folder):
    store, size = dist.FileStore(str(folder / "store")), int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo", store=store, rank=int(os.environ["RANK"]), world_size=size)


def seqctl(*words, check=True):
    admin = Path(os.environ["SEQSYNC_SOCKET"]).with_suffix(".admin")
    command = [_library.NATIVE / "bin" / "seqctl", "--admin", admin, *words]
    return subprocess.run(command, capture_output=True, text=True, check=check).stdout
