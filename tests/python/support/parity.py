"""Comparisons with the numbers of one process."""

import copy

import torch

import seqsync.torch

TOLERANCE = 1e-5


def error(actual, expected):
    """The largest difference, relative to the largest expected value."""
    assert actual.shape == expected.shape and actual.dtype == expected.dtype
    difference = (actual.double() - expected.double()).abs().max()
    return float(difference.detach() / expected.detach().abs().max().clamp(min=1e-30))


def assert_close(actual, expected, tolerance=TOLERANCE):
    assert error(actual, expected) <= tolerance, error(actual, expected)


def gradient(module):
    return torch.cat([p.grad.flatten() for p in module.parameters() if p.grad is not None])


def assert_same_gradients(module, reference, tolerance=TOLERANCE):
    """Relative to the largest gradient, and more loosely to that of each parameter."""
    sizes = {}
    for (name, p), q in zip(module.named_parameters(), reference.parameters(), strict=True):
        assert (p.grad is None) == (q.grad is None), name
        if q.grad is not None:
            sizes[name] = float((p.grad - q.grad).abs_().max()), float(q.grad.abs().max())
    largest = max(size for _, size in sizes.values())
    for name, (difference, size) in sizes.items():
        assert difference <= tolerance * largest, (name, difference / largest)
        assert difference <= 20 * tolerance * max(size, 1e-2 * largest), (name, difference / size)
    return max(difference for difference, _ in sizes.values()) / largest


def pair(model, **options):
    """The parallelized model and an untouched copy."""
    reference = copy.deepcopy(model)
    assert seqsync.torch.parallelize(model, **options) is model
    return model, reference
