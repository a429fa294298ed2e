"""Lends large containers, such as a history or a vocabulary, without sending them at each call.

    self.history.append(loss)   # the other ranks get one new entry at the next call

Note [Large containers]
A large container is lent by value, as all other state is: a pass finds the owner's entries in it,
and its changes are undone. But pickling and comparing all entries at each call would take too long.
So a rank cuts the entries into *chunks*, and pickles each chunk once. The chunk stays valid while
the container has the very same objects there, and nothing has changed inside them. The ranks keep
each other's chunks between calls, and send only those that are new.

Each pass still looks inside all entries. A warning says when that becomes slow.

A container is not lent if it cannot be pickled, or if its tensors are too large. A pass then reads
this rank's entries; see Note [Missed state] in reach.py.

Note [Unread containers]
A model may hold a data set that no call reads. If the model's code does not name the attribute,
each pass notices whether it is read anyway, as by `getattr`. Until then, only the passes of the
first call look inside its entries for writes. Each call still saves and lends it, so a late read
gets the owner's values. A late write to an entry through `vars` is a missed write.

The files:

    sizes.py    says which containers are large
    chunks.py   pickles some entries, and tells whether they have changed since
    lending.py  exchanges the chunks, and puts the owner's entries in place for each pass
"""
