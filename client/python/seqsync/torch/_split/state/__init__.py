"""Gives a turn the attributes, variables and weights that its owner had at the call.

The files:

    reach.py            finds a model's attributes, variables and generators
    paths.py            names them alike on all ranks
    uses.py             estimates which of them a call can use
    links.py            notices that one leads to another module or weight on each rank
    unsaved.py          recognizes iterators, files and other objects that no turn can save
    script_code.py      reads the names in the script's bytecode
    thread_uses.py      finds the values that the script's other threads name
    saved.py            lends those to the other ranks, and undoes the changes of a pass
    present.py          finds what the script has changed between a call and its backward pass
    turn_state.py       gives a backward pass the state of its turn, with those changes
    large/              lends large containers in chunks, and sends each chunk once
    borrowed.py         lends the large results of earlier calls only if a pass reads them
    other_threads.py    keeps what the script's other threads assign during a pass
    own_weights.py      lends the weights that differ between the ranks
    weight_access.py    notices writes to the weights, and uses of their gradients
"""
