"""Provides the modules of `split` under their names of 0.6 and 0.7."""

import sys

from seqsync.integrations.split import late_metrics, session, trainer, wrappers

for _module in late_metrics, session, trainer, wrappers:
    sys.modules[_module.__name__.replace(".split.", ".turns.")] = _module
