"""Averages the gradients of the parameters over the ranks.

A hook on the outputs of a call leads to `backward.py`, and a hook on each parameter to
`gradients.py`.

    backward.py   finds the beginning and the end of a backward pass
    gradients.py  fills the buckets, and starts their averages
    means.py      where the mean of a gradient goes during the pass
    owners.py     whether seqsync, DDP, FSDP2 or DeepSpeed averages a parameter
    ddp_order.py  delays DDP's buckets until seqsync's collectives are done
    experts.py    weights that differ between the ranks, under expert parallelism
"""
