"""Triton kernels in blocks that are compiled with `fullgraph=True`."""

import pytest
import torch
from support.sharded.compiled import assert_gathers, assert_split
from support.versions import needs

pytestmark = [pytest.mark.prerelease, needs("torch", "2.12", "capturing sharded tensors")]


def make_traceable(module, name):
    """Has Dynamo take an interpreted kernel for one on a GPU."""
    from triton.runtime.jit import JITFunction

    interpreted = getattr(module, name)
    kernel = JITFunction(interpreted.fn)
    kernel.hash = name  # Triton cannot hash the interpreted functions that it calls
    kernel.run = interpreted.run
    setattr(module, name, kernel)
    torch.utils._triton.has_triton = lambda **_: True


def liger_and_a_direct_launch():
    from liger_kernel.ops import swiglu

    for name in vars(swiglu):
        if name.startswith("_swiglu") and "kernel" in name:
            make_traceable(swiglu, name)

    def by_function(x, weight):
        return swiglu.LigerSiLUMulFunction.apply(x @ weight, x.sin()) @ weight

    def by_launch(x, weight):
        return swiglu.swiglu_forward(x @ weight, x.sin())[-1] @ weight

    assert_split(by_function, ["LigerSiLUMulFunction"])
    assert_split(by_function, ["LigerSiLUMulFunction"], grad=False)
    assert_gathers(by_launch, "a Triton kernel", grad=False)


def test_liger_keeps_its_rule_and_a_direct_launch_gathers(libraries):
    libraries.ranks(liger_and_a_direct_launch, imports=["liger_kernel.ops.swiglu"])
