"""Checks that the ranks have the same batch and weights, and are at the same place in the script.

The start of each call compares the batch:

    inputs.py        compares the batches
    descriptions.py  the short texts by which they are compared
    rounding.py      whether two copies differ only by rounding
    overwrites.py    gives such copies the values of the first rank

The `Runtime` compares the weights, at the first call and every few steps:

    parameters.py    the parameters that it keeps equal
    replicas.py      makes them equal at the start
    weights.py       follows them from one call to the next
    differences.py   finds those that differ
    drift.py         names the cause

Before a collective that one rank might make alone, the ranks meet in `handshakes.py`.
"""
