"""Orders and runs the passes of a call that takes turns.

Read the first eight files first:

    tasks.py            lists the passes of a call, as a relay or as a replay
    passes.py           runs that list
    call.py             says which part the script's call runs, and which its `backward()`
    request.py          saves a rank's call, so that its group can compute it
    messages.py         defines what the owner of a turn sends
    turn.py             sends that, and holds what the two passes of a turn share
    forward.py          runs the forward pass, and hands the results to the owner
    backward.py         runs the backward pass
    recovery.py         lets a call go on, begin again or end after a pass has failed
    derivatives.py      selects the side effects of `torch.autograd.grad`
    whole_turn.py       runs the passes of the short batches beside the turns
    autocast_cache.py   notices an autocast block that outlasts an update of the weights
    other_draws.py      keeps this rank's random streams for its other threads
    writes.py           keeps the model's prints, logs and files from being written in each turn
    threads.py          runs the later turns on a thread of their own
    flop_counter.py     lets one rank alone count its FLOPs
    gaps.py             gives the copy of an argument the strides of the script's tensor
    heap.py             on CPUs, frees the memory that the heap of a thread keeps
"""
