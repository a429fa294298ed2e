"""Older versions of a kernel have its name and fit its pattern, but must gather."""

import dataclasses
import warnings

import torch
from torch.autograd import Function

import seqsync.torch
from seqsync.torch._samples.comparison import SampleComparison
from seqsync.torch._samples.sample import Sample
from seqsync.torch._sharded.kernels.table import ENTRIES


def heads_first_scan(ctx, q, scale=1.0, initial_state=None):
    return q.cumsum(2)


def rotary(ctx, x, interleaved=False):
    return x.cumsum(1)


def mamba(ctx, xz):
    return xz.cumsum(2)


def mamba2(ctx, zxbcdt):
    return zxbcdt.cumsum(1)


@dataclasses.dataclass(frozen=True)
class Params:
    reduction: str = "mean"


def cut_loss(ctx, e, params=Params()):  # noqa: B008
    return e.mean()


SCANS = [name for name in ENTRIES if name.startswith("chunk.")]
OLD_KERNELS = [  # with the axes of the operand, and the argument that the warning names
    *((f"fla.{name}", heads_first_scan, 4, "cu_seqlens") for name in SCANS),
    ("flash_attn.rotary.ApplyRotaryEmb", rotary, 4, "seqlen_offsets"),
    ("mamba_ssm.selective_scan_interface.MambaInnerFn", mamba, 3, "conv1d_weight"),
    ("mamba_ssm.ssd_combined.MambaSplitConv1dScanCombinedFn", mamba2, 3, "conv1d_weight"),
    ("cut_cross_entropy.cce.LinearCrossEntropyFunction", cut_loss, 2, "params"),
]


def assert_gathers(path, forward, ndim):
    module, _, name = path.rpartition(".")
    kernel = type(name, (Function,), {"__module__": module, "forward": staticmethod(forward)})
    sample = Sample("torch", lambda _, draw: kernel.apply(draw.tokens(*[4] * ndim).detach()))
    outcome = SampleComparison(sample, torch.device("cpu")).run_split()
    assert outcome.is_right and outcome.gathers == [name], (name, outcome)


def old_kernels():
    for *kernel, argument in OLD_KERNELS:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert_gathers(*kernel)
        if seqsync.torch.rank() == 0:
            assert any(f"the argument {argument}" in str(x.message) for x in caught), kernel


def test_a_kernel_without_an_argument_of_its_rule_gathers_and_warns(ranks):
    ranks(old_kernels)
