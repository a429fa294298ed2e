"""Tensor subclasses that keep their data in other tensors, as those of torchao do."""

import torch
from torch.utils._python_dispatch import return_and_correct_aliasing

aten = torch.ops.aten


class Opaque(torch.Tensor):
    """int8 values and a scale for each row. Like torchao's classes, it has few operators."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, values, scale):
        return cls._make_wrapper_subclass(cls, values.shape, dtype=scale.dtype, device=scale.device)

    def __init__(self, values, scale):
        self.integers = values
        self.scale = scale

    def __repr__(self):
        return f"{type(self).__name__}{tuple(self.shape)}"

    @classmethod
    def of(cls, weight):
        scale = weight.detach().abs().amax(1, keepdim=True) / 127
        return cls((weight.detach() / scale).round().to(torch.int8), scale)

    def to_float(self):
        return self.integers * self.scale

    @classmethod
    def __torch_dispatch__(cls, function, types, args, kwargs=None):
        x = args[0]
        if function in (aten.detach.default, aten.clone.default):
            result = cls(function(x.integers), function(x.scale))
            return return_and_correct_aliasing(function, args, kwargs or {}, result)
        if function is aten.copy_.default:
            x.integers.copy_(args[1].integers)
            x.scale.copy_(args[1].scale)
            return x
        raise NotImplementedError(function)


class Quantized(Opaque):
    """It names its inner tensors."""

    def __tensor_flatten__(self):
        return ["integers", "scale"], None

    @staticmethod
    def __tensor_unflatten__(inner, attributes, size, stride):
        return Quantized(inner["integers"], inner["scale"])
