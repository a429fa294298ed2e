"""Has the daemon plan steps, and moves tensors between ranks."""
