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
    """As a whole, and each parameter by itself unless its gradient is only rounding noise."""
    pairs = list(zip(module.named_parameters(), reference.parameters(), strict=True))
    assert [name for (name, p), q in pairs if (p.grad is None) != (q.grad is None)] == []
    assert_close(gradient(module), gradient(reference), tolerance)
    floor = 1e-4 * gradient(reference).abs().max()
    for (name, p), q in pairs:
        if q.grad is not None and q.grad.abs().max() > floor:
            assert error(p.grad, q.grad) <= 20 * tolerance, (name, error(p.grad, q.grad))
    return error(gradient(module), gradient(reference))


def pair(model, **options):
    """The parallelized model and an untouched copy."""
    reference = copy.deepcopy(model)
    assert seqsync.torch.parallelize(model, **options) is model
    return model, reference
