"""Sequence-parallel training of PyTorch models. See docs/pytorch.md."""
