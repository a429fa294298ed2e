"""Runs one call, which is split (split_call.py) or whole on each rank (unsplit_call.py)."""
