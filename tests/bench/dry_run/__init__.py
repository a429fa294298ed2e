"""Training steps at real sizes on simulated GPUs. tests/bench/README.md has the method."""
