"""PyTorch's own samples of its operators, with an operand that is split along each axis."""

import collections
import itertools
import warnings

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

import seqsync.torch
from seqsync.torch._sharded.operators import BY_NAME, QUERIES
from seqsync.torch._sharded.rules.pointwise import is_pointwise
from support.sharded.calls import host, split

# Their values are undefined, or, for attention with dropout, documented to differ.
UNDEFINED = "empty", "resize"


def has_rule(op):
    name = op.name.replace("linalg.", "linalg_").replace("fft.", "fft_").split(".")[-1]
    return name in BY_NAME or name in QUERIES or is_pointwise(name)


def outcome(function, sample, prepare):
    """The results, the operands afterwards, and the gradients of a weighted sum of both."""
    leaves, operands = [], []

    def operand(x):
        if x.layout != torch.strided:
            return x
        leaves.append(x.detach().clone().requires_grad_(x.requires_grad))
        operands.append(prepare(len(leaves) - 1, leaves[-1]))
        return operands[-1]

    first, args, kwargs = tree_map_only(
        torch.Tensor, operand, (sample.input, sample.args, sample.kwargs)
    )
    torch.manual_seed(0)
    results = tree_leaves(function(first, *args, **kwargs))
    values = [
        seqsync.torch.whole(x).clone() if torch.is_tensor(x) else x for x in results + operands
    ]
    return values, leaves


def with_gradients(values, leaves):
    torch.manual_seed(1)
    tensors = [x for x in values if torch.is_tensor(x) and x.requires_grad]
    terms = [(x.to_dense() * torch.randn(x.shape)).sum().real for x in tensors]
    wanted = [x for x in leaves if x.requires_grad]
    grads = torch.autograd.grad(sum(terms), wanted, allow_unused=True) if terms else ()
    return [*values, *(torch.zeros_like(x) if g is None else g for x, g in zip(wanted, grads))]  # noqa: B905


def splits(sample):
    """The number of an operand and its axes."""
    tensors = tree_leaves((sample.input, sample.args, sample.kwargs))
    dense = [x for x in tensors if torch.is_tensor(x) and x.layout == torch.strided]
    for number, x in enumerate(dense[:2]):
        axes = [axis for axis, size in enumerate(x.shape) if size]
        yield from ((number, (axis,)) for axis in axes)
        if len(long := [axis for axis in axes if x.shape[axis] > 1]) > 1:
            yield number, tuple(long[:2])


def difference(model, function, sample, expected, cases):
    """The first fault of `function` with the operand and the axes of each of `cases`."""
    made = []

    def run_all():
        for number, axes in cases:

            def prepare(i, x, number=number, axes=axes):
                return split(x, axes, x.ndim % 3) if i == number else x.clone()

            made.append(outcome(function, sample, prepare))

    where = 0
    try:
        model(run_all)
        for where, each in enumerate(made):  # noqa: B007
            actual = with_gradients(*each)
            torch.testing.assert_close(actual, expected, equal_nan=True, rtol=1e-6, atol=1e-6)
    except Exception as error:
        model._seqsync.latest.abort(error)  # the ranks may be out of step
        return cases[where if len(made) == len(cases) else len(made)], error
    return None, None


def run(limit=None, only=None, through=lambda function: function):
    """`limit` is the number of samples of each operator with a rule, and others get two.

    On sharded tensors, `through(operator)` runs in place of the operator.
    """
    from torch.testing._internal.common_methods_invocations import op_db

    warnings.simplefilter("ignore")
    model, counts, wrong = host(), collections.Counter(right=0, refused=0, wrong=0), []
    for op in op_db:
        if any(word in op.name for word in UNDEFINED) or not op.supports_dtype(
            torch.float64, "cpu"
        ):
            continue
        if not (only(op) if only else True):
            continue
        torch.manual_seed(0)
        count = limit if has_rule(op) and not is_pointwise(op.name) else min(limit or 2, 2)
        samples = op.sample_inputs("cpu", torch.float64, requires_grad=op.supports_autograd)
        samples = list(itertools.islice(samples, count and 10 * count))
        samples = samples[:: max(1, len(samples) // count) if count else 1][:count]
        for function, sample in itertools.product(filter(None, (op, op.inplace_variant)), samples):
            if sample.kwargs.get("dropout_p") or "multi_head" in op.name and sample.args[9]:
                continue
            try:
                expected = with_gradients(*outcome(function, sample, lambda _, x: x.clone()))
            except Exception:  # such as a sample that broadcasts its input, in place
                continue
            cases = list(splits(sample))
            case, error = difference(model, through(function), sample, expected, cases)
            is_refused = isinstance(error, seqsync.UnsupportedError)
            counts["refused" if is_refused else "wrong" if error else "right"] += len(cases)
            if error and not is_refused:
                arguments = sample.input, sample.args, sample.kwargs
                shapes = tree_map_only(torch.Tensor, lambda x: x.shape, arguments)
                name = op.full_name + "_" * (function is not op)
                wrong.append(f"{name}, operand and axes {case} of {shapes}: {error!r:.200}")
    return dict(counts), wrong


def with_rules(part):
    """Without a `part`, every sixth. `tests/bench/models` runs more samples and operators."""
    from torch.testing._internal.common_methods_invocations import op_db

    ruled = [op for op in op_db if has_rule(op) and "masked." not in op.name]
    others = [op for number, op in enumerate(ruled) if number % 6]
    chosen = ruled[::6] if part is None else others[part::3]
    return run(3, lambda op: any(op is x for x in chosen))
