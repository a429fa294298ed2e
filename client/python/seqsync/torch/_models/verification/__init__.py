"""Compares a split step with an unsplit one, for `verify`. Start at comparison.py."""
