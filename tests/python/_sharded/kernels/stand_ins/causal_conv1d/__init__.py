"""Stands in for causal-conv1d 1.6.1, whose kernels need CUDA. It has only what training calls."""

from causal_conv1d.causal_conv1d_interface import causal_conv1d_fn as causal_conv1d_fn

causal_conv1d_update = None  # for decoding; Mamba imports it
