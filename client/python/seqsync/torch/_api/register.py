"""The public way to say how code that seqsync cannot see into runs on shards."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from torch import nn

from seqsync.errors import Error
from seqsync.torch._models.layers import rows
from seqsync.torch._sharded.interop import custom

T = TypeVar("T", bound=Callable[..., Any])


def register_rule(function: T, rule: str | Callable[..., Any], *, in_place: bool = False) -> T:
    """Lets a fused kernel, a custom autograd function or a layer of experts run on shards.

    Args:
        function: A subclass of `torch.autograd.Function`, an operator of `torch.ops`, a Python
            function, or a module.
        rule: A pattern, a replacement, or `"checkpoint"`.
            - A pattern has one term for each tensor argument and result, as in `einsum`. Letters
              and `...` mark axes that may be split, because `function` treats their indices
              independently. `*` marks an axis that it needs whole. `function` must draw no random
              numbers, and its backward pass must be linear in the gradient.
            - A pattern may also name the arguments, as in `q:bTh* k:b*h* v:b*h* -> bTh* | causal`.
              Capital letters then mark axes that `function` needs whole, and `h` heads that may be
              grouped. A call that uses an argument outside the pattern gathers and warns.
            - A replacement is a function that takes the same arguments and computes the same result
              from other operators, such as `scaled_dot_product_attention`.
            - `"checkpoint"` declares an autograd function that only stores its other arguments,
              calls the first with them in both passes, and returns its results. It then gets plain
              shards. Nothing checks this: any other use of them sees one rank's tokens.
            - Under `SEQSYNC_SPLIT=single`, a pattern splits only functions of installed packages.
        in_place: If True, `function` is a module that treats each token alone, and whose `forward`
            from now on gets this rank's tokens. It may exchange them with other ranks, as under
            expert parallelism; call this before `parallelize` then. In its pattern, `...` stands
            for the axes of the tokens, and the first term is `...*`. A result may also be `+`,
            which the ranks add up, or `~`, which they average by their numbers of tokens, or
            `_`, which stays as it is. The module must draw no random numbers, write to no argument,
            and train only the model's parameters.

    Returns:
        `function`. For a Python function, or a module without `in_place`, a wrapper to call in its
        place.

    Raises:
        Error: The pattern is malformed. A call raises it if the pattern does not fit its tensors.

    Example:
        class Scale(torch.autograd.Function):
            @staticmethod
            def forward(ctx, x, weight):
                ctx.save_for_backward(x, weight)
                return x * weight

            @staticmethod
            def backward(ctx, grad):
                x, weight = ctx.saved_tensors
                return grad * weight, (grad * x).flatten(0, -2).sum(0)

        seqsync.torch.register_rule(Scale, "...*, * -> ...*")
        scan = seqsync.torch.register_rule(lambda x: x.cumsum(-1), "bc* -> bc*")
    """
    if not in_place:
        return custom.register(function, rule)
    if not isinstance(function, nn.Module):
        raise Error(f"in_place=True is for an instance of torch.nn.Module, not for {function}")
    rows.register(function, rule)
    return function
