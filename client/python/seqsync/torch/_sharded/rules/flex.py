"""The rule for FlexAttention's higher-order operator, as a graph of torch.compile calls it.

Each rank runs the kernel on a share of the heads, samples or queries, with all their keys. The
kernel counts that share from 0, so the functions of the script get the index of one process:

    score_mod(score, b, h + 4, q, k)  # on the second of two ranks, with 8 heads

The tensors that these functions capture are operands of the operator. They may be read at any
index, so each rank gets them whole. compiled/flex.py leads the public function here.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx

from seqsync.torch._core.attention import kept
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.kernels.run import OPERAND_OF
from seqsync.torch._sharded.operators import Function, Op, each_tensor, rule
from seqsync.torch._sharded.placement import Placement
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import from_local, full_tensor, is_split, redistribute, to_local

SAMPLES, HEADS, QUERIES, FEATURES = range(4)


class _Share(NamedTuple):
    """This rank's indices along `axis`: one range, or a run of `run` indices in every `period`."""

    axis: int
    placement: Placement
    first: int
    run: int = 0
    period: int = 0


@rule("flex_attention", "own")
def flex_attention(op: Op) -> object:
    if op.kwargs or len(op.args) != len(compat.FlexArguments._fields):
        return NotImplemented
    given = compat.FlexArguments(*op.args)
    if not isinstance(given.score_mod, fx.GraphModule):  # it may capture tensors unseen
        return NotImplemented
    q, k, v = given[:3]
    pairs = q.shape[:-1].numel() * k.shape[-2]
    op.flops = 2 * pairs * (q.shape[-1] + v.shape[-1])

    mask = compat.FlexMask.unpack(each_tensor(given.block_mask, full_tensor))
    if mask is None or not _has_known_tables(mask, q):
        return NotImplemented
    share = _choose_share(op.call, q, mask)
    if share is None:
        return NotImplemented

    if op.call.runtime.keeps_attention and kept.in_checkpoint():
        kept.warn_of_recomputation("the script calls FlexAttention, whose kernel is compiled")
    op.call.operator = OPERAND_OF + op.name
    local = given._replace(
        query=to_local(q, (share.axis,), share.placement),
        key=_local_keys(op.call, k, q, share),
        value=_local_keys(op.call, v, q, share),
        score_mod=_with_whole_index(given.score_mod, share, leading=1),
        block_mask=_local_mask(op.call, mask, share).pack(),
        score_captures=each_tensor(given.score_captures, full_tensor),
        mask_captures=each_tensor(given.mask_captures, full_tensor),
    )
    return each_tensor(op.func(*local), lambda result: _wrap_result(op.call, result, q, share))


def _has_known_tables(mask: compat.FlexMask, q: Tensor) -> bool:
    """Whether each table of the mask is for all samples and heads of `q`, or is broadcast."""
    for position, table in enumerate((*mask.by_query, *mask.by_key)):
        if table is None:
            continue
        has_indices = position % 2 == 1
        if table.ndim != (4 if has_indices else 3):
            return False
        if any(table.shape[axis] not in (1, q.shape[axis]) for axis in (SAMPLES, HEADS)):
            return False
    return True


def _choose_share(call: SplitCall, q: Tensor, mask: compat.FlexMask) -> _Share | None:
    """Returns a share that is empty on no rank. Queries come last, since they need all K/V."""
    ranks = call.group.size
    samples, heads, queries, _ = q.shape
    if q.numel() == 0:
        return None
    is_split_by_samples = is_split(q) and q.axes == (SAMPLES,)
    if samples % ranks == 0 and (is_split_by_samples or heads % ranks != 0):
        return _range_of(call, SAMPLES, samples)
    if heads >= ranks:
        return _range_of(call, HEADS, heads)

    # The ranks take the mask's rows of blocks in turn, which balances a causal mask.
    block, _ = mask.block_size
    run = block if queries > block else 1
    if math.ceil(queries / run) < ranks:
        return None
    placement = call.memo(
        ("in turn", queries, run),
        lambda: call.placement(torch.arange(queries, device="cpu") // run % ranks),
    )
    return _Share(QUERIES, placement, call.group.rank * run, run, ranks * run)


def _range_of(call: SplitCall, axis: int, length: int) -> _Share:
    placement = call.equal_blocks(length)  # which keep the heads of queries and keys together
    assert placement.first is not None
    return _Share(axis, placement, placement.first)


def _local_keys(call: SplitCall, x: Tensor, q: Tensor, share: _Share) -> Any:
    """Returns the keys or values that this rank's share of `q` attends to."""
    if share.axis == QUERIES or x.shape[share.axis] == 1:
        return full_tensor(x)
    if share.axis == HEADS:
        # Grouped heads are repeated only until no group spans two ranks.
        heads = math.lcm(x.shape[HEADS], call.group.size)
        if q.shape[HEADS] % heads != 0:
            heads = q.shape[HEADS]
        repeats = heads // x.shape[HEADS]
        if repeats > 1:
            x = x.unsqueeze(2).expand(-1, -1, repeats, -1, -1).flatten(1, 2)
    return to_local(x, (share.axis,), call.equal_blocks(x.shape[share.axis]))


def _with_whole_index(function: Function, share: _Share, leading: int = 0) -> Function:
    """Wraps a function whose indices follow `leading` other arguments.

    It captures only numbers that do not depend on the length, so that one kernel serves all.
    """
    axis, _, first, run, period = share
    position = leading + axis

    def with_whole_index(*args: Any) -> Any:
        index = args[position]
        if run:
            index = index // run * period + index % run
        return function(*args[:position], index + first, *args[position + 1 :])

    return with_whole_index


def _local_mask(call: SplitCall, mask: compat.FlexMask, share: _Share) -> compat.FlexMask:
    mask = mask._replace(mask_mod=_with_whole_index(mask.mask_mod, share))
    if share.axis == QUERIES:
        return _local_rows(call, mask, share)

    def cut(table: Tensor) -> Tensor:
        if table.shape[share.axis] == 1:
            return table
        return _dense(table.narrow(share.axis, share.first, share.placement.count))

    return mask._replace(
        by_query=each_tensor(mask.by_query, cut), by_key=each_tensor(mask.by_key, cut)
    )


def _local_rows(call: SplitCall, mask: compat.FlexMask, share: _Share) -> compat.FlexMask:
    """Returns the mask of this rank's queries. The tables by key have to be built again."""
    from torch.nn.attention.flex_attention import BlockMask  # PyTorch 2.4 has none

    queries, keys = mask.lengths
    block, _ = mask.block_size
    mask = mask._replace(lengths=(min(queries, share.placement.count), keys))
    if queries <= block:  # all queries share one row
        return mask
    rows = slice(call.group.rank, None, call.group.size)
    tables = each_tensor(mask.by_query, lambda table: _dense(table[:, :, rows]))
    mask = mask._replace(by_query=tables)
    if mask.by_key[0] is None:  # the script wants no backward pass
        return mask
    options: dict[str, Any] = {"BLOCK_SIZE": mask.block_size, "seq_lengths": mask.lengths}
    built = BlockMask.from_kv_blocks(*tables, **options)
    by_key = built.q_num_blocks, built.q_indices, built.full_q_num_blocks, built.full_q_indices
    return mask._replace(by_key=by_key)


def _dense(table: Tensor) -> Tensor:
    """The kernels also rely on the strides of axes of size 1, which `contiguous` would keep."""
    return table.clone(memory_format=torch.contiguous_format)


def _wrap_result(call: SplitCall, local: Tensor, q: Tensor, share: _Share) -> Tensor:
    """Returns the output or a statistic of its rows, split as the queries are."""
    if local.numel() == 0:  # a statistic that was not asked for
        return local
    result = from_local(call, local, (share.axis,), share.placement)
    if result.ndim < q.ndim:  # a statistic moves only if it is used
        return result
    if is_split(q) and FEATURES not in q.axes:
        result = redistribute(result, call, q.axes, q.placement)
    result.strides = geometry.compact(result.shape, q.stride())
    return result
