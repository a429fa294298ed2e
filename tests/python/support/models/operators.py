"""Observes which operators a call runs, and on how many rows."""

import contextlib

import torch

from support.parity import assert_close, assert_same_gradients


def both(model, reference, loss):
    """Compares a loss of the script's own, and its gradients."""
    losses = [loss(m) for m in (model, reference)]
    assert_close(*losses)
    for each in losses:
        each.backward()
    assert_same_gradients(model, reference)


@contextlib.contextmanager
def rows_of_products():
    """This rank's rows in each linear layer. A hook would make the model compute its padding."""
    rows = []

    class Recorder(torch.utils._python_dispatch.TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            result = func(*args, **(kwargs or {}))
            if func.overloadpacket in (torch.ops.aten.mm, torch.ops.aten.addmm):
                rows.append(len(result))
            return result

    with Recorder():
        yield rows


class Largest(torch.utils._python_dispatch.TorchDispatchMode):
    elements = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if type(result) is torch.Tensor and not result.is_meta:
            self.elements = max(self.elements, result.untyped_storage().nbytes() // result.itemsize)
        return result
