"""Recognizes the loop with which the vision and audio towers of transformers attend.

Without FlashAttention, such a module cuts Q, K and V at `cu_seqlens`, calls the attention function
on each piece, and concatenates the results. The library has copied a few forms of that loop to
dozens of models, whose other code differs. So only the loop's syntax tree is compared, without the
usual options of the attention function.
"""

from __future__ import annotations

import ast
import functools
from types import FunctionType
from typing import NamedTuple, cast

from seqsync.torch._models.transformers import sources

BOUNDS = "cu_seqlens"


class Loop(NamedTuple):
    """Describes one form of the loop. released_sources.py has its digests."""

    model: str  # that has it
    keeps_weights: bool  # of attention, which the module then returns


LOOPS = (
    Loop("qwen2_vl", keeps_weights=False),
    Loop("hunyuan_vl", keeps_weights=False),
    Loop("cosmos3_edge", keeps_weights=False),
    Loop("video_llama_3", keeps_weights=True),
    Loop("lfm3_vl", keeps_weights=True),
    Loop("radio", keeps_weights=True),
)
_ATTENTION = "attention_interface"
_OPTIONS = "attention_mask", "dropout", "is_causal", "scaling"
_FIRST_STATEMENT = f"lengths = {BOUNDS}[1:] - {BOUNDS}[:-1]"
_FLASH_TESTS = (
    "is_flash_attention_requested(self.config)",
    "self.config._attn_implementation == 'flash_attention_2'",
    "'flash' in self.config._attn_implementation",
)


def has_loop(forward: object) -> bool:
    """Returns whether a forward method of the library takes `BOUNDS`, and attends in a loop."""
    function = sources.undecorated(forward)
    if not isinstance(function, FunctionType) or BOUNDS not in function.__code__.co_varnames:
        return False
    if not sources.is_of_model(function):
        return False
    return function.__code__.co_firstlineno in _loops_in(function.__code__.co_filename)


def loop_of(forward: object) -> Loop | None:
    """Returns the loop of a forward method, if it has a known one and no other use for `BOUNDS`."""
    if not has_loop(forward):
        return None
    code = cast(FunctionType, sources.undecorated(forward)).__code__
    return _loop_at(code.co_filename, code.co_firstlineno)


def _loop_at(path: str, line: int) -> Loop | None:
    label = sources.label_of(_loops_in(path)[line])
    return next((loop for loop in LOOPS if label == f"{loop.model} loop"), None)


@functools.lru_cache(32)
def _loops_in(path: str) -> dict[int, str]:
    """Returns the digest of each loop in a file, or "", by the first line of its function."""
    digests = {line: digest_of_loop(function) for line, _, function in sources.functions_in(path)}
    return {line: digest for line, digest in digests.items() if digest is not None}


def digest_of_loop(function: ast.FunctionDef) -> str | None:
    """Returns None if `function` has no loop, and "" if it has one in an unknown place."""
    digest = None
    for node in ast.walk(function):
        if isinstance(node, ast.If) and _is_choice_of_loop(node):
            if _uses_of_windows(node) == _uses_of_windows(function):
                digest = _digest(ast.Module(node.orelse, []))
        elif isinstance(node, ast.For | ast.ListComp) and _attention_calls(node):
            digest = digest or ""
    return digest


def _attention_calls(tree: ast.AST) -> list[ast.Call]:
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    return [call for call in calls if getattr(call.func, "id", None) == _ATTENTION]


def _digest(loop: ast.AST) -> str:
    """Returns a checksum of `loop`, without the known options that are equal in all rounds."""
    names = (node for node in ast.walk(loop) if isinstance(node, ast.Name))
    varying = {BOUNDS, *(name.id for name in names if isinstance(name.ctx, ast.Store))}

    def may_vary(node: ast.AST) -> bool:
        return isinstance(node, ast.Call) or getattr(node, "id", None) in varying

    for call in _attention_calls(loop):
        call.keywords = [
            x for x in call.keywords if x.arg not in _OPTIONS or any(map(may_vary, ast.walk(x)))
        ]
    return sources.digest_of(loop)


def _is_choice_of_loop(node: ast.If) -> bool:
    """Returns whether `node` chooses between FlashAttention and a loop over `BOUNDS`."""
    if not node.orelse or ast.unparse(node.test) not in _FLASH_TESTS:
        return False
    return ast.unparse(node.orelse[0]) == _FIRST_STATEMENT


def _uses_of_windows(tree: ast.AST) -> int:
    """Counts the uses of the variables that show the windows, except for tests against None."""
    uses = 0
    for node in ast.walk(tree):
        if isinstance(node, ast.Name):
            uses += node.id in (BOUNDS, "lengths", "splits", "attn_outputs", "outputs")
        elif isinstance(node, ast.Compare):
            uses -= ast.unparse(node) in (f"{BOUNDS} is None", f"{BOUNDS} is not None")
    return uses
