"""Adds up the activations of a step at their peak, for this rank and for one process.

Some exist from the forward pass until the backward pass. The others come one after the other, so
only the larger of them counts: first the logits of the loss, then one recomputed layer at a time.
"""

from __future__ import annotations

import dataclasses
import weakref
from collections import Counter
from typing import NamedTuple

from torch import UntypedStorage

# It lasts as long as the memory. In PyTorch 2.4, a `StorageWeakRef` would delay the finalizers.
StorageRef = weakref.ref[UntypedStorage]

_FLOAT32 = 4
_HEAD_COPIES = 3  # in float32, that a trained head needs for its gradient


class Cause(NamedTuple):
    name: str
    remedy: str
    is_gather: bool = False


# In the script, a KL divergence runs on blocks of logits. Inside the model, it needs a whole shard.
MOVE_THE_LOSS = (
    "compute the loss inside the model's forward method, unless it is a cross-entropy or a KL "
    "divergence of logits"
)
OUTPUTS = Cause("outputs, which the script gets whole", MOVE_THE_LOSS)
_WHOLE_LOGITS = Cause(
    "logits that the loss needs at once",
    "pass them straight to cross_entropy, or to log_softmax and then gather",
)


class WholeTensor(NamedTuple):
    nbytes: int = 0
    shape: tuple[int, ...] = ()


class Uncounted(NamedTuple):
    """Describes memory that only the allocator's peak has shown. One process has it too."""

    nbytes: float
    lasting: float  # the part that exists beside a layer's activations
    copies: float  # the part for whole outputs, which the count of one process has already
    cause: Cause


@dataclasses.dataclass
class Totals:
    """Bytes of activations. `unsplit` has those that are whole, or that one process lacks."""

    kept: float = 0
    in_one_process: float = 0
    unsplit: Counter[Cause] = dataclasses.field(default_factory=Counter)

    def count(self, nbytes: int, in_one_process: float, cause: Cause) -> None:
        self.kept += nbytes
        self.in_one_process += in_one_process
        if in_one_process <= nbytes:
            self.unsplit[cause] += nbytes

    def __add__(self, other: Totals) -> Totals:
        in_one_process = self.in_one_process + other.in_one_process
        return Totals(self.kept + other.kept, in_one_process, self.unsplit + other.unsplit)

    def followed_by(self, other: Totals) -> Totals:
        """Returns the peak if these activations are freed before the `other` ones exist."""
        larger = other if other.kept > self.kept else self
        return Totals(larger.kept, max(self.in_one_process, other.in_one_process), larger.unsplit)


@dataclasses.dataclass
class LossMemory:
    """Describes the deferred logits of one head. One process would compute them."""

    classes: int
    width: int
    copied_bytes: int  # of its weight
    is_trained: bool
    block_rows: int  # the most that a rank computes at once
    elements: int = 0
    largest: int = 0  # of the chunks on which the model has run the head
    computed: float = 0  # the elements that this rank has had to compute after all
    further_casts: int = 0  # Autocast casts a frozen head for each chunk, and autograd saves each.

    def totals(self) -> Totals:
        """Assumes a cross-entropy in float32, which keeps a result and has two gradients."""
        whole = _FLOAT32 * (self.elements + 2 * self.largest)
        share = min(self.computed / self.elements, 1)
        unsplit = Counter({_WHOLE_LOGITS: whole} if share > 1 / 2 else {})
        copies = _HEAD_COPIES if self.is_trained else 1
        in_blocks = self.copied_bytes + copies * _FLOAT32 * self.classes * self.width
        return Totals(max(share * whole, min(in_blocks, whole)), whole, unsplit)


@dataclasses.dataclass
class WholeCall:
    """Follows the bytes that one process would allocate and free in a forward pass."""

    created: float = 0
    live: float = 0
    peak: float = 0
    transient: float = 0  # the largest fall from a peak
    largest_tensor: float = 0
    largest_gradient: float = 0
    kept: float = 0  # at its end, without the tensors that have been offloaded or dropped
    recomputed: float = 0  # the most that a checkpointed layer saves in the backward pass
    keys: int = 0  # of all samples, in the largest call of SDPA
    pairs: int = 0  # likewise, of a query and a key
    saved_attentions: int = 0  # the calls of attention outside checkpoints
    unmasked_pairs: int = 0  # the sum over those calls of SDPA that lack a mask for each sample
    unrepeated_bytes: int = 0  # likewise, of the K/V that a mask would have them copy for each head

    def add(self, nbytes: float) -> None:
        """Notes a new tensor, or with negative `nbytes` the end of one."""
        self.created += max(nbytes, 0)
        self.live += nbytes
        self.peak = max(self.peak, self.live)
        self.transient = max(self.transient, self.peak - self.live)
        self.largest_tensor = max(self.largest_tensor, nbytes)


@dataclasses.dataclass
class Footprint:
    """Holds the activations of one call, or of all calls of a step."""

    saved: Totals = dataclasses.field(default_factory=Totals)  # by autograd and checkpoints
    other: Totals = dataclasses.field(default_factory=Totals)  # outputs, attributes and the loss
    layer: Totals = dataclasses.field(default_factory=Totals)  # the largest that is recomputed
    losses: list[LossMemory] = dataclasses.field(default_factory=list)
    kept_attention: float = 0  # in addition, for `keep_attention=True`
    whole: WholeCall = dataclasses.field(default_factory=WholeCall)  # `add` leaves it out
    counted: set[StorageRef] = dataclasses.field(default_factory=set)
    freed: int = 0  # of `saved.kept`, by offloading or with a checkpoint that has no graph
    is_partial: bool = False  # hooks hide some of the saved tensors
    step: int = 0
    uncounted: Uncounted | None = None
    largest_whole: WholeTensor = dataclasses.field(default_factory=WholeTensor)  # of the operands
    place_of_peak: str = ""  # the operator by whose end the allocator's peak has risen most

    def add(self, call: Footprint) -> None:
        self.saved += call.saved
        self.other += call.other
        self.layer = self.layer.followed_by(call.layer)
        self.losses += call.losses
        self.kept_attention += call.kept_attention
        self.counted |= call.counted

    def peak(self) -> Totals:
        losses = sum((x.totals() for x in self.losses), Totals())
        passing = losses.followed_by(self.layer)
        if extra := self.uncounted:
            kept = passing.kept + extra.nbytes
            in_one_process = max(passing.in_one_process + extra.lasting, kept - extra.copies)
            passing = Totals(kept, in_one_process, passing.unsplit.copy())
            passing.unsplit[extra.cause] += int(extra.nbytes)
        return self.saved + self.other + passing

    @property
    def share(self) -> float:
        peak = self.peak()
        return (peak.kept + self.kept_attention) / peak.in_one_process
