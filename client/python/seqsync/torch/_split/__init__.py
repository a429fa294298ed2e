"""Implements SEQSYNC_SPLIT, which splits the model calls of an unchanged data-parallel script.

Each rank loads its own batch and calls the model. The ranks of a group then compute these batches
one after another, each split over the group. One such computation is a *turn*, and the rank that
has loaded the batch is its *owner*. The turns run inside the model's call and inside `backward()`,
so the rest of the script runs once, as it does without the variable (the *plain run*).

    phases.py   says what a call is doing, and which threads take part in it
    calls/      decides which calls take turns; start at its entry.py
    short/      decides which batches are short enough to need no turn
    turns/      orders and runs the forward and backward passes
    state/      gives a turn the attributes, variables and weights of its owner
    outputs/    gives the owner the results of its turn
    backward/   joins the turns to the script's backward pass, and to DDP, FSDP2 and ZeRO
    memory/     says what holds the memory, for an out-of-memory error and for `explain`
    reporting/  tells the daemon of the script's progress, for `seqctl`

`seqsync/integrations/turns` hands the script's models to this folder. It lies outside, because
Python loads it at its start, also in launchers that never import PyTorch.
"""
