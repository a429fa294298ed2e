"""The names that pickles use for what `seqsync.torch` does not export. Scripts need none of them.

Every later release has these names, wherever their code moves.
"""

from seqsync.torch._models.explain.report import (
    AttentionKernel,
    Batches,
    Compiled,
    Gather,
    Report,
    Tiled,
    Unsplit,
    WholeOperator,
)
from seqsync.torch._models.layers.auxiliary_loss import Withheld
from seqsync.torch._models.no_cache import NoCache
from seqsync.torch._models.pickling import restore
from seqsync.torch._sharded.reporting.flops import Imbalance
from seqsync.torch._split.outputs.caches import UnaskedCache

__all__ = [
    "AttentionKernel",
    "Batches",
    "Compiled",
    "Gather",
    "Imbalance",
    "NoCache",
    "Report",
    "Tiled",
    "UnaskedCache",
    "Unsplit",
    "WholeOperator",
    "Withheld",
    "restore",
]

for _name in __all__:
    globals()[_name].__module__ = __name__
