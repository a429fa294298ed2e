"""Masks, batches, layer shapes and tiles as Python values."""
