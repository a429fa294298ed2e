"""Runs the turns inside a model's call, so that the script around it runs once (SEQSYNC_SPLIT).

Read these first, in this order:

    entry.py            which calls take turns; watching.py wraps a model for it
    beginning.py        how the ranks agree on them
    short/              which batches are short enough to need none
    relay.py            their order: the relay and the replay
    passes.py           the forward and the backward pass of one turn
    whole_passes.py     those of the short batches beside them

What a turn gets from its owner, and what it gives back:

    request.py          the arguments, and all the rest
    reach.py            where a model's attributes, variables and generators are
    state.py            lends those, and undoes a pass's changes; contents.py rewrites one object
    frozen.py           frozen weights that differ between the ranks
    own_device.py       values that name a rank's GPU
    threads.py          autocast and other `with` blocks, and the thread of the later turns
    heap.py             on CPUs, frees what the heap of one of these threads keeps
    weight_access.py    notices writes to the weights, and uses of their gradients
    operands.py         notices whatever a turn has not got
    results.py          outputs and changes; `logits/` keeps the logits from being computed whole
    inner_outputs.py    outputs on which others depend

The script between a call and the end of its backward pass:

    holding.py          notices that it needs the other ranks
    hold_times.py       notices that it takes long
    script_backward.py  finds out what its backward pass wants
    gradients.py        divides the gradients, and keeps them from its `zero_grad`
    local_gradients.py  gives it its own gradients, if it uses them before their average
    reducers.py         DDP, FSDP2 and ZeRO
    watched.py          what lasts from one call to the next, and the meetings of the ranks
"""
