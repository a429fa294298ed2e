"""Converts this machine's CPU time to that of an assumed host.

The speed of a shared core varies from second to second. So each rank times a small plain model
before and after each step, and the step's CPU times are scaled by the result.
"""

import statistics

import mock_gpu
import torch
from torch import nn

from dry_run import costs

ROUNDS = 9


class Reference:
    def __init__(self):
        layers = (layer for _ in range(6) for layer in (nn.Linear(8, 8, bias=False), nn.SiLU()))
        self._model = nn.Sequential(*layers).cuda()
        self._input = torch.zeros(8, 8, device="cuda")

    def factor(self):
        """Returns the assumed host's seconds for one CPU second of this process, at present."""
        return costs.LAUNCH_SECONDS / statistics.median(self._launch() for _ in range(ROUNDS))

    def _launch(self):
        """Returns the mean CPU seconds for a kernel of both passes."""
        self._model.zero_grad()
        with mock_gpu.tracing() as trace:
            self._model(self._input).sum().backward()
        return trace.launches[-1].host_seconds / len(trace.launches)
