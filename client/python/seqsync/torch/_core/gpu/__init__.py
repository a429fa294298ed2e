"""What only GPUs need: cuDNN's plans, the allocator's cache, idle time, and unlike models."""
