"""Decides which calls of a model take turns.

A call passes through these files in order:

    watching.py     wraps a model once, so that its calls reach the next file
    entry.py        chooses the route of each call, without communication
    beginning.py    has the ranks agree on the call, and on the order of its turns
    watched.py      keeps what lasts from one call to the next, and lets the ranks meet

The others adapt PyTorch to a watched model:

    pickling.py     leaves the wrappers out of its pickles and copies
    dropped.py      frees it once the script has dropped it
    cuda_graphs.py  compiles it without CUDA graphs
"""
