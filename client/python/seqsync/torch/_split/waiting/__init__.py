"""Keeps a rank from waiting in vain for the others, wherever its script goes its own way.

The files:

    offers.py       finds out whether all ranks make a call that one may make alone
    idle.py         calls the ranks away from a wait, to serve a call of the one that is missing
    restarts.py     finds out whether all groups start a forward pass again
    lockstep.py     stops all ranks at the same layer if a turn with sharded weights fails
    holding.py      notices that the script needs the other ranks before `backward()`
    signals.py      postpones signal handlers until all ranks can run them
    obstacles.py    says what keeps a call from taking turns
"""
