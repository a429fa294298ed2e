"""Checks the names in a pickle."""

import pickle
import pickletools
import re

_PRIVATE = re.compile(r"_generate|_root|seqsync[\w.]*[. ]_\w[\w. ]*")


def private_names(data):
    """Returns the private modules, functions and methods of seqsync that a pickle names.

    The pickle must have protocol 2 or 3, for a private name in a public module to be found.
    """
    texts = {x for _, x, _ in pickletools.genops(data) if isinstance(x, str)}
    return sorted(filter(_PRIVATE.fullmatch, texts))


def reloaded(value):
    data = pickle.dumps(value, protocol=2)  # as `torch.save` does
    assert not private_names(data)
    return pickle.loads(data)
