"""Implements SEQSYNC_SPLIT=single, which splits the long calls of a script for one GPU.

The script runs once, as rank 0. Each further GPU gets a *helper*: a process that runs no script,
has a copy of the model, and serves the script's turns. All turns have one owner, so an *order*
takes the place of the offers and meetings. The gradients are summed on that owner.

    pickler.py      pickles a model with the code of the script, which a helper never imports
    copies.py       gives the helpers that copy, and keeps its weights up to date
    turn.py         prepares one turn, in the script and in a helper alike
    ordering.py     decides whether the script's call takes a turn, and orders that
    serving.py      obeys the orders, in a helper

The script's process has the only state that matters. So nothing is repaired after a failure: the
helpers drop their copy, the call runs whole, and a later call sends a new copy.

Note [Stale copies]
The script goes on changing its model after the helpers have got their copy. Before each turn:

- The ranks compare the classes, functions and shapes that the call can reach. If those differ, the
  helpers get a new copy.
- They compare checksums of the weights, and the script sends those that differ.
- The turn lends the attributes and variables that differ, as it does between data-parallel ranks.
- The order brings the environment variables, and the settings of PyTorch.

A change that all of this misses gives the ranks different operands, and operand_check.py fails the
turn. The helpers then get a new copy, and the turn is repeated once.
"""
