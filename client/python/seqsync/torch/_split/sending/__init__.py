"""Lets other ranks compute the call of one rank, its owner.

The modules:

    snapshot.py    saves, compares, installs and undoes state; see its Note [Lending state]
    packing.py     takes the tensors out of any value, and sends the value
    objects.py     says which objects hold the state of a model
    values.py      says which of those attributes can be sent
    contents.py    reads and rewrites what one mutable object holds
    files.py       lets only the owner write to the files that the model has open
    own_device.py  translates values that name a rank's GPU
    own_logits.py  lets the owner compute its logits alone
"""
