"""Finds the source lines whose tensors make up a peak, from the allocator's history."""

import collections
import itertools
from pathlib import Path

import torch

LINES = 10
_SIGNS = {"alloc": 1, "free_requested": -1}


class Holders:
    def __init__(self):
        self._live = {}  # allocations by address
        _restart_history()

    def at_peak(self):
        """Returns the lines with the most bytes at the peak since the previous call."""
        history = torch.cuda.memory._snapshot()["device_traces"][torch.cuda.current_device()]
        _restart_history()
        events = [each for each in history if each["action"] in _SIGNS]
        totals = [0, *itertools.accumulate(_SIGNS[x["action"]] * x["size"] for x in events)]
        peak = totals.index(max(totals))
        self._apply(events[:peak])
        sizes = collections.Counter()
        for each in self._live.values():
            sizes[_source(each["frames"])] += each["size"]
        self._apply(events[peak:])
        return sizes.most_common(LINES)

    def _apply(self, events):
        for each in events:
            if each["action"] == "alloc":
                self._live[each["addr"]] = each
            else:
                self._live.pop(each["addr"], None)


def _restart_history():
    torch.cuda.memory._record_memory_history(context="alloc", stacks="python", clear_history=True)


def _source(frames):
    """Names the innermost line outside PyTorch and, if that is seqsync's, its callers."""
    frames = [each for each in frames if "packages/torch/" not in each["filename"]]
    outer = [each for each in frames if "/seqsync/" not in each["filename"]][:1]
    shown = outer if frames[:1] == outer else frames[:2] + outer
    names = (f"{Path(*Path(x['filename']).parts[-2:])}:{x['line']}" for x in shown)
    return " < ".join(names) or "autograd"
