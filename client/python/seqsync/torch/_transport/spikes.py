"""Says when error feedback must drop what int8 has rounded away.

The script may clip a spike of the gradients, or skip its step. The spike's rounding error would
still join the next, far smaller gradient.
"""

from __future__ import annotations

import math

from torch import Tensor

_SPIKE = 4  # times the usual size
_GROWTH = 2  # of the usual size in one step, at most


class UsualSize:
    """Follows the largest value in the sums of one bucket."""

    def __init__(self) -> None:
        self._usual = 0.0

    def is_spike(self, total: Tensor) -> bool:
        """Notes the next sum. One that is not finite counts as a spike, and so does the first."""
        least, most = map(float, total.aminmax())
        largest = max(-least, most)
        is_usual = largest <= _SPIKE * self._usual
        if 0 < largest < math.inf:
            self._usual = min(largest, _GROWTH * self._usual or largest)
        return not is_usual
