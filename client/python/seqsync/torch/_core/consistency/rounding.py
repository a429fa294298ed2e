"""Tells whether two ranks' copies of an input differ only by rounding.

The dtype does not say how large such errors are: latents in float32 may come from an encoder that
ran in bfloat16. So the pattern of the differences counts too. Errors that have passed through
layers are many, small, of similar size and without a direction.
"""

from __future__ import annotations

import torch
from torch import Tensor

_LAST_PLACES = 4  # by which any element may differ, in units of its precision
_MANY = 16  # distinct values; fewer are timesteps or masks, and show no pattern
# The mean error over the spread of the values. Two orders of summation give 0.011 after 30 layers
# in bfloat16, and 0.022 after 100. In float32 they give less than 1e-6.
_MEAN_ERROR = 0.025
_FLOAT32_ERROR = 1e-5
_LARGEST_ERROR = 32  # over the mean error
_ALIGNED = 0.9  # the cosine from which errors count as a shift or a scale
_DETAIL_ERROR = 0.5  # over the differences between neighbours; independent samples have 1.4


def is_rounding(first: Tensor, other: Tensor) -> bool:
    """Compares two real floating-point tensors of one shape and dtype."""
    first, other = _widened(first), _widened(other)
    values, errors = _differing(first, other)
    if len(values) == 0:  # at most the signs of zeros differ
        return True
    if not errors.isfinite().all() or (_has_integers(first) and _has_integers(other)):
        return False
    has_pattern = len(values.unique()) >= _MANY
    if has_pattern and _is_noise(values, errors) and has_same_detail(first, other):
        return True
    return _is_in_last_places(first, other)


def is_negligible(first: Tensor, other: Tensor) -> bool:
    """Whether the tensors differ by no more than their own precision, or than layers in float32."""
    first, other = _widened(first), _widened(other)
    values, errors = _differing(first, other)
    if len(values) == 0 or errors.abs().mean() <= _FLOAT32_ERROR * _spread(values):
        return True
    return _is_in_last_places(first, other)


def _widened(x: Tensor) -> Tensor:
    return x if x.dtype == torch.float64 else x.float()


def _differing(first: Tensor, other: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the values of `first` that `other` does not have, and the errors of `other`."""
    differs = (first != other) & ~(first.isnan() & other.isnan())
    values = first[differs]
    return values, other[differs] - values


def _spread(values: Tensor) -> Tensor:
    return (values - values.median()).abs().mean()


def _is_in_last_places(first: Tensor, other: Tensor) -> bool:
    values, errors = _differing(first, other)
    distinct = first[first.isfinite()].unique()
    if len(distinct) < _MANY:  # in 16 bits, the next timestep is also the next number
        unit = torch.finfo(torch.float32).eps * values.abs()
    else:  # a sum that nearly cancels has the error of its terms
        magnitudes = values.abs().clamp(min=distinct.abs().median())
        unit = min(_precision(first), _precision(other)) * magnitudes
    return bool((errors.abs() <= _LAST_PLACES * unit).all())


def _has_integers(x: Tensor) -> bool:
    return torch.equal(x, x.round())


def _precision(x: Tensor) -> float:
    """Returns the epsilon of the coarsest type that holds `x`, which may have been cast from it."""
    for dtype in (torch.bfloat16, torch.float16):
        if ((x.to(dtype) == x) | x.isnan()).all():
            return torch.finfo(dtype).eps
    return torch.finfo(torch.float32).eps


def _is_noise(values: Tensor, errors: Tensor) -> bool:
    """Whether the `errors` of many `values` look like those of layers in 16 bits or more."""
    spread = _spread(values)
    if not errors.abs().mean() <= _MEAN_ERROR * spread:
        return False
    relative = errors.abs() / values.abs().clamp(min=spread)
    # Among tiny errors, a few values are rounded the other way on their way through 16 bits.
    last_places = _LAST_PLACES * torch.finfo(torch.bfloat16).eps
    if relative.max() > last_places + _LARGEST_ERROR * relative.mean():
        return False
    for direction in (values, torch.ones_like(values)):
        if (errors * direction).sum().abs() > _ALIGNED * errors.norm() * direction.norm():
            return False
    return True


def has_same_detail(first: Tensor, other: Tensor) -> bool:
    """Whether the differences between neighbours along the longest axis are alike in both.

    If channels have large offsets, as pressure and temperature do, any two samples are close
    compared with the spread of all values. Neighbours share their offset, so it cancels.
    """
    axis = first.shape.index(max(first.shape))
    detail = first.diff(dim=axis)
    errors = other.diff(dim=axis) - detail
    is_finite = errors.isfinite()
    return bool(errors[is_finite].abs().sum() <= _DETAIL_ERROR * detail[is_finite].abs().sum())
