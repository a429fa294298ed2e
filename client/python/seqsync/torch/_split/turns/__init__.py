"""Orders and runs the passes of a call that takes turns.

Read the first three files first:

    relay.py            orders the turns, as a relay or as a replay
    request.py          saves a rank's call, so that its group can compute it
    passes.py           runs the forward and the backward pass of one turn
    whole_passes.py     runs the passes of the short batches beside the turns
    holding.py          notices that the script needs the other ranks before `backward()`
    hold_times.py       notices that the script takes long before `backward()`
    operands.py         checks that all ranks have computed with the same values
    threads.py          runs the later turns on a thread of their own
    heap.py             on CPUs, frees the memory that the heap of a thread keeps
"""
