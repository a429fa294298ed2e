"""One kernel in three forms. test_kernels.py also installs a copy of this file as a library."""

import torch


def function(x: torch.Tensor, gain: torch.Tensor) -> torch.Tensor:
    assert type(x) is torch.Tensor, "a kernel needs the memory of its operands"
    return x * gain


def _save(ctx, inputs, output):
    ctx.save_for_backward(*inputs)


class Scale(torch.autograd.Function):
    forward = staticmethod(function)
    setup_context = staticmethod(_save)

    @staticmethod
    def backward(ctx, grad):
        x, gain = ctx.saved_tensors
        return grad * gain, (grad * x).flatten(0, -2).sum(0)


_definition = torch.library.custom_op(f"{__name__}::scale", function, mutates_args=())
_definition.register_autograd(Scale.backward, setup_context=_save)
operator = getattr(torch.ops, __name__).scale
