"""A tensor that has the whole tensor's shape and holds this rank's part.

It intercepts operators above autograd, so the backward pass runs on plain tensors. Every decision
follows from shapes, owners and whole values, which all ranks know alike. All ranks therefore make
the same collectives and build the same autograd graph, also when a checkpoint recomputes it.
"""
