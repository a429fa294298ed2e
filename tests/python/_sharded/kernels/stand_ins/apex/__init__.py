"""Stands in for the norms of NVIDIA's apex as of July 2026, whose kernels need CUDA."""
