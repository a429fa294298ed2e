"""Lets the offloading of other libraries move only this rank's shard. seqsync has no offloader.

Hooks on saved tensors, such as `save_on_cpu`, need nothing, since autograd saves plain shards.

    backward_hooks.py  a module's full backward hooks, by which block swapping moves weights
    marks.py           hooks that offload only the tensors that the script has marked
    known.py           checkpoint functions that are known to only store their inputs
    copying.py         finds the other custom functions that only copy their inputs
    unknown.py         runs those
    stored.py          the tensor that those get in place of a split one
"""
