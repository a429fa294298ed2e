"""Splits the calls of a data-parallel script, which keeps its batches, steps and random streams.

Each rank loads its own batch, as always. The ranks of a group then compute their batches one after
another, each split over the group, and accumulate the gradients:

    rank 0:  | load A | its part of B | its part of A | optimizer step |
    rank 1:  | load B | its part of B | its part of A | optimizer step |

Each of these is a *turn*, and the rank that has loaded the batch is its *owner*.

This folder implements `seqsync.torch.turns`, whose turns repeat the body of a loop:

    loop.py         that function
    rotation.py     the turns for one batch of each rank
    buffers.py      keeps buffers and attributes to the owner's batch
    checks.py       refuses a script that takes each turn for a step
    timing.py       warns of work that every rank repeats
"""
