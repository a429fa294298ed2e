"""Whole training jobs on mock GPUs. tests/bench/README.md has the method."""
