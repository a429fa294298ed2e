"""Compares the batches of the ranks, or joins them into one."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, NamedTuple

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch._core.consistency.descriptions import Description, describe, warn_of_hidden_data
from seqsync.torch._core.structure import Leaf, leaves_of, map_tensors, tensors_of
from seqsync.torch._transport.group import Group

Descriptions = dict[str, Description]  # by path

_MISSING = Description("missing", is_data=False)


class InputDifference(NamedTuple):
    path: str
    text: str  # says on which ranks, and shows both values
    is_data: bool


def named_leaves(batch: object) -> list[Leaf]:
    """Returns the leaves of `batch`, whatever the order of its arguments."""
    arguments = batch if isinstance(batch, Mapping) else {"the batch": batch}
    leaves = leaves_of(OrderedDict(arguments))  # which is entered even if it has only scalars
    return sorted(leaves, key=lambda leaf: leaf.path.partition(".")[0])


def are_equal(group: Group, batch: object) -> bool:
    """Whether all ranks pass equal values."""
    return not group.compare(batch=describe(named_leaves(batch)))


def differences(group: Group, descriptions: Descriptions) -> list[InputDifference]:
    """Returns where the ranks differ from the first, and the same list on all. Collective."""
    first, *others = group.objects(descriptions)
    base = group.transport.first_rank
    found = []
    for rank, other in enumerate(others, base + 1):
        ranks = f"ranks {base} and {rank} differ in"
        for path in first | other:
            ours = first.get(path, _MISSING)
            theirs = other.get(path, _MISSING)
            if ours.text != theirs.text:
                text = f"{ranks} {path} ({ours.text:.100} and {theirs.text:.100})"
                found.append(InputDifference(path, text, ours.is_data or theirs.is_data))
        if path := _first_out_of_order(first, other):
            name = f"the position of {path}"
            found.append(InputDifference(name, f"{ranks} {name}", is_data=True))
    return found


def _first_out_of_order(first: Descriptions, other: Descriptions) -> str | None:
    """A model may iterate over a dict, so the order of its keys counts."""
    common = {path for path in first.keys() & other.keys() if first[path].is_data}
    orders = ([path for path in each if path in common] for each in (first, other))
    return next((ours for ours, theirs in zip(*orders, strict=True) if ours != theirs), None)


def check_equal(group: Group, batch: object, remedy: str, code: str = "BATCH_MISMATCH") -> None:
    """Raises on every rank unless all pass equal data, and warns of other values that differ."""
    check_equal_leaves(group, named_leaves(batch), remedy, code)


def check_equal_leaves(
    group: Group, leaves: list[Leaf], remedy: str, code: str = "BATCH_MISMATCH"
) -> None:
    descriptions = describe(leaves)
    if not group.compare(batch=descriptions):
        return
    found = differences(group, descriptions)
    for difference in found:
        if difference.is_data:
            raise Error(f"{difference.text}; {remedy}", code)
    if found:
        warn(f"the ranks differ in {found[0].path}, so the result is wrong if it depends on that")


def concatenate(group: Group, inputs: dict[str, Any], names: list[str]) -> dict[str, Any]:
    """Joins the tensors at the paths `names` along their first axis. The rest must be equal."""
    leaves = named_leaves(inputs | {"the names of the per-sample inputs": sorted(names)})
    warn_of_hidden_data(leaves, "it does not join what the ranks have there")
    _warn_of_block_mask(leaves)
    common = [leaf for leaf in leaves if leaf.path not in names and leaf.value is not None]
    check_equal_leaves(
        group, common, "only tensors with one row per sample may differ between ranks"
    )

    tensors = tensors_of(inputs)
    joined = {}
    local_shapes = {name: (*tensors[name].shape, tensors[name].dtype) for name in names}
    shapes_by_rank = group.objects(local_shapes)
    for name in sorted(names):
        shapes = [rank_shapes[name] for rank_shapes in shapes_by_rank]
        if len({shape[1:] for shape in shapes}) > 1:
            raise UnsupportedError(
                f"per_rank_batches needs samples of one shape and type, but {name} is "
                f"{shapes} on the ranks; draw each step's samples "
                "from one size bucket, or pass the same batch on every rank; "
                'per_rank_batches="separate" takes samples of any shapes'
            )
        counts = [shape[0] for shape in shapes]
        joined[name] = group.gather(tensors[name], counts)
    return dict(map_tensors(inputs, joined.get))


def _warn_of_block_mask(leaves: list[Leaf]) -> None:
    """Its `mask_mod` may read the documents of one rank's samples."""
    for path, value, _ in leaves:
        if type(value).__name__ == "BlockMask":
            warn(
                f"per_rank_batches cannot join or compare {path}, a BlockMask, so the result is "
                "wrong unless it is the same for all samples; build it inside the model"
            )
