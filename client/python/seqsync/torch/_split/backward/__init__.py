"""Joins the turns to the script's backward pass, and to the wrapper that averages the gradients.

The files:

    gradients.py        divides the gradients, and protects them from the script's `zero_grad`
    local_gradients.py  gives a rank its own gradients, if it uses them before their average
    weight_hooks.py     runs the script's hooks on weights once
    parking.py          keeps gradients away from their weights for a while
    reducers.py         has DDP, FSDP2 and ZeRO average the gradients of all turns
    buckets.py          keeps the gradients of earlier turns in DDP's idle buckets
    fsdp1_reducer.py    does so for FSDP1, and says which of its options rule turns out
    zero_partition.py   keeps ZeRO-2 from holding a second set of gradients for the later turns
    fsdp1_turns.py      runs the passes of a turn inside FSDP1
    ddp_group.py        takes DDP's buckets from the script's group
    sum_queue.py        has the ranks agree whether the daemon or Gloo sums each of these
    host_copies.py      brings a GPU's buckets to host memory for that
"""
