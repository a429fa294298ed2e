"""Lists the reasons for the route of a call. Logs, warnings and errors print their texts."""

from __future__ import annotations

import enum
from typing import NamedTuple


class CallRoute(enum.Enum):
    MEET = "waits for the other ranks"
    OFFER = "is offered to the other ranks"
    TURN = "takes a turn"
    WHOLE = "runs whole"
    LAYERS = "gives its layers the turns"  # or its backbones; its own code runs whole


MEET, OFFER, TURN, WHOLE, LAYERS = CallRoute


class _Entry(NamedTuple):
    route: CallRoute
    text: str  # It follows "since", and {} stands for a detail.
    warns: bool = False  # if the call trains, or is too long to fit
    remedy: str = "Remove that cause, or give this call shorter samples."  # if memory runs out


_LOWER_LIMIT = "Set SEQSYNC_SPLIT_ABOVE below the tokens of this batch, or to 0."
_SPLIT_MORE = "Set SEQSYNC_SPLIT_ABOVE below its tokens, or SEQSYNC_SPLIT to a number."
_ON_ALL_RANKS = "Make this call on all ranks."


@enum.unique
class Reason(enum.Enum):
    # calls/routes.py
    TURNED_OFF = _Entry(WHOLE, "the job has one rank, or the script splits the model itself")
    ASKED_WHOLE = _Entry(WHOLE, "it is inside seqsync.torch.unsplit")
    OUTDATED_CASTS = _Entry(
        WHOLE,
        "the script has updated weights inside one torch.autocast block. PyTorch then goes on with "
        "its casts of the old weights, also without seqsync, so they do not learn. Put only the "
        "forward pass and the loss inside that block",
        True,
    )
    TRACED = _Entry(WHOLE, "it is being traced, for a compiler or as a CUDA graph")

    # joining.py, for any call
    IN_TRANSFORM = _Entry(
        WHOLE, "it is inside a forward-mode derivative or a transform of torch.func", True
    )
    WRAPPER = _Entry(WHOLE, "{}", True)
    NO_GRADIENTS = _Entry(OFFER, "it has no gradients, as in validation")
    NO_WRAPPER = _Entry(OFFER, "its model is in no wrapper, or it is a single layer")
    IN_BACKWARD = _Entry(OFFER, "the backward pass makes it")
    BYPASSES_WRAPPER = _Entry(OFFER, "it does not go through the model's wrapper")
    BESIDE_TRAINER = _Entry(OFFER, "it is not the trainer's own model")
    FROZEN = _Entry(OFFER, "it has no trainable weight")
    EVAL_MODE = _Entry(OFFER, "it is in eval mode")
    TRAINER_STEP = _Entry(LAYERS, "its step calls no module with a stack of layers", True)
    CHECKPOINTED = _Entry(
        WHOLE,
        "it is checkpointed as a whole; checkpoint its layers",
        True,
    )
    TRAINS = _Entry(MEET, "it trains a wrapped model")
    HAS_TRAINED = _Entry(MEET, "an earlier call like it has had a backward pass")

    # joining.py, for a call that may be offered
    ONLY_TRAINING = _Entry(WHOLE, "it is no training call, and SEQSYNC_SPLIT_CALLS=training")
    NO_OTHER_RANKS = _Entry(WHOLE, "this process cannot reach the other ranks")
    OTHER_THREAD = _Entry(WHOLE, "it is no training call, and is outside the main thread")
    HAS_CACHE = _Entry(WHOLE, "it gets a KV cache", remedy="Pass use_cache=False, if you can.")
    ASKS_FOR_CACHE = _Entry(WHOLE, "it asks for a KV cache with use_cache=True", True)
    SHORT_SAMPLES = _Entry(WHOLE, "its samples are no longer than a prompt")
    NO_MODEL = _Entry(WHOLE, "it is a part of a frozen model, or has no stack of layers")
    NEEDS_VARIABLE = _Entry(
        WHOLE,
        "by default only training calls are split if the weights or gradients are sharded; if this "
        "call needs too much memory and all ranks make it, set SEQSYNC_SPLIT_CALLS=all",
        True,
    )
    NO_JOB = _Entry(WHOLE, "{}", True, "Remove the cause of that failure.")
    MAY_BE_LONG = _Entry(OFFER, "it may be long on some rank")

    # The other ranks' answer
    ALONE = _Entry(
        WHOLE,
        "other ranks do not make the call at {}",
        True,
        _ON_ALL_RANKS,
    )
    TRIES_ALONE = _Entry(
        WHOLE,
        "the other ranks wait, and serve it only if it runs out of memory",
        remedy=_SPLIT_MORE,
    )
    JOINED = _Entry(WHOLE, "some ranks wait in DDP's join", True)
    OTHER_WEIGHTS = _Entry(WHOLE, "the ranks have different weights in it", True)

    # fitting.py
    REQUIRED = _Entry(TURN, "it has no other route, as when SEQSYNC_VERIFY checks it")
    LARGE_ARGUMENTS = _Entry(
        WHOLE,
        "splitting it is expected to copy more memory than it saves: its argument {}. "
        "SEQSYNC_SPLIT_ABOVE=0 splits it anyway",
    )
    BELOW_LIMIT = _Entry(
        WHOLE, "its batch counts as short by SEQSYNC_SPLIT_ABOVE", remedy=_LOWER_LIMIT
    )
    ABOVE_LIMIT = _Entry(TURN, "it has more tokens than SEQSYNC_SPLIT_ABOVE")
    SHORT = _Entry(WHOLE, "its batch counts as short", remedy=_LOWER_LIMIT)
    SMALL = _Entry(
        WHOLE,
        "its activations were predicted to need at most 1/16 of the GPU",
        remedy=_LOWER_LIMIT,
    )
    NOT_SHORT = _Entry(TURN, "SEQSYNC_SPLIT is a number, and it would raise the peak")
    UNMEASURED = _Entry(TURN, "no step like it has been measured in turns")
    TIGHT = _Entry(TURN, "memory is tight, so a forward pass measures it before the decision")
    LEAVES_TENSORS = _Entry(TURN, "it would leave a KV cache or large attributes on the GPU")
    FITS = _Entry(WHOLE, "its batch was predicted to fit", remedy=_SPLIT_MORE)
    LITTLE_MARGIN = _Entry(TURN, "it is predicted to need over 70 % of the memory left for it")
    TOO_LARGE = _Entry(TURN, "it is predicted to need more than the memory left for it")

    # agreement.py
    NO_LONG_INPUT = _Entry(WHOLE, "it has no long input, or is a tiny layer")
    BALANCE = _Entry(TURN, "it fits, but its group has turns, or would wait too long for it")
    OTHER_RANK = _Entry(LAYERS, "the call of another rank cannot take turns", True)
    DIFFERENT_CALLS = _Entry(
        LAYERS,
        "the ranks call different modules, or differ in autocast or in an argument that cannot be "
        "copied between ranks",
        True,
    )
    EXTRA_CALL = _Entry(
        WHOLE,
        "it needs no turn, and other ranks are at a later micro-batch of Trainer",
        remedy=_SPLIT_MORE,
    )
    FITS_AS_PLAIN = _Entry(
        WHOLE, "all batches were predicted to fit if none takes a turn", remedy=_SPLIT_MORE
    )
    AGREED_EARLIER = _Entry(
        WHOLE,
        "all batches were predicted to fit when Trainer loaded them, so the ranks do not meet",
        remedy=_SPLIT_MORE,
    )
    NO_SAVING = _Entry(
        WHOLE,
        "its turns would need more memory, beside the gradients of the first one",
        remedy="Shard the weights with FSDP or ZeRO, train fewer of them, or shorten the samples.",
    )

    # What only the preparation or the pass of a turn shows
    COLLECTIVE = _Entry(
        LAYERS,
        "the collective at {} needs the batches of all ranks at once; if the model has its own "
        "sequence parallelism, turn that off",
        True,
    )
    UNSUPPORTED = _Entry(
        LAYERS,
        "{}",
        True,
    )
    NEVER_AVERAGED = _Entry(
        WHOLE,
        "the ranks train different weights, so the script does not seem to average its gradients. "
        "This value of SEQSYNC_SPLIT needs a data-parallel script; start one for a single GPU with "
        "python and SEQSYNC_SPLIT=single",
        True,
    )
    NO_LONGER_AVERAGED = _Entry(
        WHOLE,
        "DDP does not average all its gradients, also without seqsync, so the ranks' weights now "
        "diverge. DDP skips a weight that was moved to another device, cast, replaced or unfrozen "
        "after it was built, as by enable_model_cpu_offload. Wrap the model in DDP again after "
        "that",
        True,
    )
    BYPASSES_DDP = _Entry(
        WHOLE,
        "it bypasses DDP, which then averages no gradients, also without seqsync. The ranks' "
        "weights now diverge. Call the DDP wrapper in the place of its .module",
        True,
    )
    TURN_FAILED = _Entry(WHOLE, "its turn has failed: {}", True)
    SHORT_OF_MEMORY = _Entry(WHOLE, "its turn was short of memory", True)

    @property
    def route(self) -> CallRoute:
        return self.value.route


class Why(NamedTuple):
    """Holds a reason, and the detail that completes its text."""

    reason: Reason
    detail: str = ""

    def __str__(self) -> str:
        return self.reason.value.text.format(self.detail)
