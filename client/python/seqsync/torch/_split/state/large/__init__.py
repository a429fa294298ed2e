"""Lends large containers entry by entry, so that a step costs only what its call reads.

    self.history["loss"].append(loss)   # nothing old is copied or sent
    self.history["loss"][-10:]          # the owner sends ten entries

Note [Large containers]
A call neither saves nor compares a large container. During a pass, the container has a subclass of
its class, which hands the operations of the pass's thread to a `LentContainer`. That keeps new
entries apart, and asks the owner for those that the pass reads. Both join the call's snapshot, so
they are undone, repeated and given to the owner as all other state is. The container keeps its own
contents, with which the script's other threads go on.

Any other operation, such as a loop, puts all the owner's entries into the container for the rest
of the pass. After two such calls in a row, one of moderate size is lent as a small one is.

A function in C may go around the class, as `set(large_set)` does. It then sees this rank's entries,
with the effects in Note [Missed state] of reach.py. PyTorch's functions on lists of tensors,
`heapq`, and a bound method such as `taken.append` are provided for.

The files:

    sizes.py         says which containers are large
    lending.py       has the ranks agree on those, and surrounds each pass
    interception.py  hands over the operations of one thread on a container
    containers.py    carries out those operations for one turn
    answers.py       looks up the entries that a pass asks for, and encodes them
    channel.py       takes the questions and answers through the store
"""
