"""Entries for scans and causal convolutions."""
