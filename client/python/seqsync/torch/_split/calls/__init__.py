"""Finds the facts of each call for decision/, and runs the call on the route that follows.

A call passes through these files in order:

    finding.py          finds a model that is in no wrapper
    watching.py         wraps a model once, so that its calls reach the next file
    entry.py            tells an outermost call from those inside it
    routes.py           runs it in turns, whole, or as the script's code
    joining_facts.py    finds out whether it waits for the other ranks, or is offered to them
    parts.py            lists the modules inside it that may take turns instead
    fitting_facts.py    predicts its memory, and finds how much is free
    large_arguments.py  estimates whether a turn would copy more than it saves
    beginning.py        has the ranks agree on the call, and on the order of its turns
    skipping.py         finds the later calls of a trainer's step for which they need not meet

lone_calls.py describes a call of one rank to the others, which only serve its turn.
serving.py has the waiting ranks of a data-parallel job obey such an order.
autoencoders.py takes the place of entry.py for `encode` and `decode` of a video VAE.
script_backward.py then finds out what the script's backward pass wants of each call.
advice.py says if `auto` costs more than it helps, or if a number leaves small batches whole.

The others adapt PyTorch to a watched model:

    pickling.py     leaves the wrappers out of its pickles and copies
    dropped.py      frees it once the script has dropped it
    twins.py        frees it at once, if it is in no wrapper
    cuda_graphs.py  compiles it without CUDA graphs
"""
