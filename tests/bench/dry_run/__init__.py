"""Training steps at real sizes on mock GPUs. tests/bench/README.md has the method."""
