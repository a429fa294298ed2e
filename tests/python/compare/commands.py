"""The command `seqsync-compare`, and what it leaves behind."""

import json
import sys

COMPARE = sys.executable, "-m", "seqsync.compare"
TORCHRUN = sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"


def contents(folder):
    return {x: (x.is_symlink(), x.is_file() and x.read_bytes()) for x in folder.rglob("*")}


def report_in(place):
    return json.loads((place.folder / "report.json").read_text())
