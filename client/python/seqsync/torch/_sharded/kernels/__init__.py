"""Runs the fused kernels of other libraries on shards, from a table of the axes they keep apart.

seqsync cannot see inside a kernel, and no test run can show that it keeps tokens apart, because
that may depend on the values. So each kernel needs an entry, and any other call gathers.

    pattern.py    the notation of entries
    table.py      finds the entry that fits a call
    split.py      chooses the axis to split, and moves the operands
    run.py        calls the kernel, and wraps its results
    gradients.py  gives its backward pass dense gradients
    noise.py      the noise of an unknown kernel on GPUs of different models

python_functions.py intercepts the kernels that are neither operators nor autograd functions.
row_losses.py runs a loss on a few rows of deferred logits at a time.

The other files and the folders have the entries. Importing them fills the table.
"""

from seqsync.torch._sharded.kernels import attention as attention
from seqsync.torch._sharded.kernels import comfy_kitchen as comfy_kitchen
from seqsync.torch._sharded.kernels import deepspeed as deepspeed
from seqsync.torch._sharded.kernels import liger as liger
from seqsync.torch._sharded.kernels import linear as linear
from seqsync.torch._sharded.kernels import losses as losses
from seqsync.torch._sharded.kernels import low_precision as low_precision
from seqsync.torch._sharded.kernels import mamba as mamba
from seqsync.torch._sharded.kernels import norms as norms
from seqsync.torch._sharded.kernels import scans as scans
