"""Gives the owner of a turn its outputs, and the changes that the call has made.

The files:

    results.py          takes them out of the turn's graph
    delivery.py         leaves large ones in their shards or on the host, until they are read
    route.py            moves one of those to its owner, and its gradient back
    lazy.py             is the tensor that the script has in its place
    methods.py          has the base class of that tensor and of logits
    aliases.py          lets results share their memory as in the plain run
    backward_writes.py  repeats on the script's tensors what a backward pass writes
    caches.py           stands in for a KV cache that nobody has asked for
    inner_outputs.py    guards the gradient of an output on which another output depends
    logits/             keeps the owner from computing all logits at once
"""
