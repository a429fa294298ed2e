"""Says what holds the memory under SEQSYNC_SPLIT, for an error and for `explain`.

Two of these counts also become facts for `auto`: the missing gradients, and the script's loss.

note.py      says whether the failed code was split, and names the next remedy
holders.py   counts the weights, gradients and optimizer states on the device
owner.py     counts the activations outside a turn
peak.py      holds the counted activations against the allocator's peak
"""
