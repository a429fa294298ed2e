"""Explains an out-of-memory error under SEQSYNC_SPLIT.

note.py      says whether the failed code was split, and names the next remedy
holders.py   counts the weights, gradients and optimizer states on the device
"""
