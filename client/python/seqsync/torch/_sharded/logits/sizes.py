"""The sizes by which seqsync tells a head from other layers. They decide memory, never values."""

VOCABULARY = 1 << 13  # the fewest classes that are taken for one; features are narrower
WIDENING = 10  # a vocabulary over the hidden size; the layers of an MLP widen less


def is_head(classes: int, width: int) -> bool:
    """Returns whether a linear layer with a weight of this shape maps features to a vocabulary."""
    return classes >= max(VOCABULARY, WIDENING * width)
