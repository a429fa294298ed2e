"""Gives the owner of a turn its outputs, and the changes that the call has made.

The files:

    results.py          takes them out of the turn's graph
    inner_outputs.py    guards the gradient of an output on which another output depends
    logits/             keeps the owner from computing all logits at once
"""
