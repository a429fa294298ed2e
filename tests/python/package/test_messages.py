"""The errors of the C library and the daemon reach a PyTorch user in terms of Python calls."""

import contextlib
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

import seqsync
from seqsync._messages import RULES
from seqsync.torch import Context, Mask, Step

ROOT = Path(__file__).parents[3]
C_TERMS = r"seqsync_|exchange|bucket|batch\.|layer\.|_ms\b|commit|register|step \d|<calls>"
MODEL_CALLS = "; make the same model, Step and backward.. calls on every rank"
BACKEND_CALLS = "; make the same torch.distributed calls on every rank"
BOTH = "(ranks 0,1 on node-a|rank 0 on node-a and rank 1 on node-b)"

Outcomes = dict[str, tuple[str, str]]


def attend(step: Step, model: nn.Module, heads: int = 2) -> Tensor:
    q = model(torch.ones(len(step.indices), 1, 4)).expand(-1, heads, -1)
    return step.attention(q, q, q)


def plan(*arguments: Any) -> None:
    with Context(nn.Module()).step(*arguments):
        pass


def frozen(rank: int) -> None:
    model = nn.Linear(4, 4)
    model.bias.requires_grad_(rank == 0)
    Context(model).step(8)


def heads(count: int) -> None:
    model = nn.Linear(4, 4)
    with Context(model).step(8) as step:
        attend(step, model, count)


def wide(_: int) -> None:
    with Context(nn.Module()).step(8) as step:
        q = torch.ones(len(step.indices), 1, 1025)
        step.attention(q, q, q)


def detached(rank: int) -> None:
    """In the last step, the loss of rank 1 does not depend on one of two attention calls."""
    model = nn.Linear(4, 4)
    context = Context(model, placement="whole", split="keys")
    for last in False, False, True:
        with context.step(8) as step:
            first, second = attend(step, model), attend(step, model)
            loss = step.sum(first + (second.detach() if last and rank else second))
        loss.backward()


def gather(rank: int) -> None:
    with Context(nn.Module()).step(8) as step:
        step.gather(torch.ones(len(step.indices), 1 + rank))


def temporal(rank: int) -> None:
    with Context(nn.Module()).step(16, Mask.frames(4)) as step:
        step.to_temporal(torch.ones(len(step.indices), 1 + rank))


def closed_early(rank: int) -> None:
    with contextlib.closing(Context(nn.Module(), same_rng=False)) as context:
        if rank == 0:
            context.step(8)


def skipped(rank: int) -> None:
    """Rank 1 waits in another context until rank 0 has timed out."""
    other = Context(nn.Module())
    os.environ["SEQSYNC_STEP_TIMEOUT"] = "2s"
    context = Context(nn.Module(), same_rng=False)
    del os.environ["SEQSYNC_STEP_TIMEOUT"]
    try:
        if rank == 0:
            context.step(8)
    finally:
        with other.step(8):
            pass


def in_group(call: Callable[[], object]) -> None:
    rank = int(os.environ["RANK"])
    store = dist.HashStore()  # type: ignore[attr-defined]
    dist.init_process_group("seqsync", store=store, rank=rank, world_size=2)
    try:
        call()
        dist.barrier()
    finally:
        dist.destroy_process_group()


# What a rank does, and the code and the message of its error.
MISTAKES: dict[str, tuple[Callable[[int], object], str, str]] = {
    "frozen": (frozen, "SCHEMA_MISMATCH", "0.+1.+requires_grad"),
    "head_dim": (wide, "INVALID", "attention: head_dim is 1025, but must be 1 to 1024"),
    "heads": (
        lambda rank: heads(1 + rank),
        "SCHEMA_MISMATCH",
        "ranks [01] and [01] call attention differently; .+ q, k and v the same heads",
    ),
    "lengths": (
        lambda rank: plan(8 + rank),
        "BATCH_MISMATCH",
        f"{BOTH} passed different lengths, masks or placements.*; .+ Context.step",
    ),
    "detached": (
        detached,
        "INVALID",
        f"(skipped the backward pass of an attention call|made .+ calls).*{MODEL_CALLS}",
    ),
    "gather": (gather, "INVALID", f"{BOTH} made different calls.+{MODEL_CALLS}"),
    "temporal": (
        temporal,
        "INVALID",
        f"sends rank . a tensor of an unexpected size.+{MODEL_CALLS}",
    ),
    "closed early": (closed_early, "WORKER_LOST", f"rank 1 on node-. left the job.+{MODEL_CALLS}"),
    "skipped": (
        skipped,
        "TIMEOUT",
        f"rank 1 on node-. has not begun .+ within 2 s.+{MODEL_CALLS}.+ SEQSYNC_STEP_TIMEOUT$",
    ),
    "many heads": (lambda _: heads(65537), "INVALID", r"k.shape\[1\] is 65537; .+ 1 to 65536"),
    "many sequences": (
        lambda _: plan([1] * 65537),
        "INVALID",
        "the batch has 65537 sequences, but may have at most 65536; pass fewer",
    ),
    "many tokens": (
        lambda _: plan([2**28, 1]),
        "INVALID",
        "more than 268435456 tokens; pass fewer",
    ),
    "many areas": (
        lambda _: plan([1024] * 513, Mask.rectangles((i, i + 1, 0, 1) for i in range(1024))),
        "INVALID",
        "more than 524288 mask areas; pass fewer",
    ),
    "large model": (
        lambda _: Context(nn.Linear(4096, 2048, device="meta")).step(8),
        "NO_CAPACITY",
        "node-. .+ the gradients of the trainable parameters need .+ fewer trainable parameters",
    ),
    "all_reduce": (
        lambda rank: in_group(lambda: dist.all_reduce(torch.ones(2 + rank))),
        "INVALID",
        f"{BOTH} made different calls.+ 2 elements, rank 1 reduces 3.*{BACKEND_CALLS}",
    ),
    "large all_reduce": (
        lambda _: in_group(lambda: dist.all_reduce(torch.ones(2**23))),
        "NO_CAPACITY",
        r"node-.+; communicate smaller tensors, .+ raise \[arena\] limit",
    ),
}


def make_mistakes() -> Outcomes:
    outcomes = {}
    for name, (mistake, _, _) in MISTAKES.items():
        try:
            mistake(int(os.environ["RANK"]))
        except seqsync.Error as error:
            outcomes[name] = error.code, str(error)
    return outcomes


@pytest.mark.parametrize("nodes", [1, 2])
def test_mistakes_are_reported_in_python_terms(
    ranks: Callable[..., list[Outcomes]], monkeypatch: pytest.MonkeyPatch, nodes: int
) -> None:
    monkeypatch.setenv("SEQSYNC_ARENA_LIMIT", "30M")
    outcomes = ranks(make_mistakes, nodes=nodes)
    for name, (_, code, pattern) in MISTAKES.items():
        errors = [outcome[name] for outcome in outcomes if name in outcome]
        # A rank that learns of the error from the other rank has the code JOB_FAILED.
        assert {found for found, _ in errors} - {"JOB_FAILED"} == {code}, (name, errors)
        for _, message in errors:
            assert re.search(pattern, message), (name, message)
            assert not re.search(C_TERMS, message), (name, message)


def test_every_rule_quotes_the_c_sources() -> None:
    """Fails when a C message is reworded and its rule is not, also for rules not provoked above."""
    folders = "client/lib", "client/attention", "proto", "daemon"
    source = "".join(p.read_text() for folder in folders for p in (ROOT / folder).rglob("*.[ch]"))
    source = re.sub(r'"\s+"', "", source)  # joins adjacent literals
    for pattern in RULES:
        phrases = re.findall(r"[A-Za-z][\w' /-]+\w", re.sub(r"\\\w", "|", pattern))
        assert [phrase for phrase in phrases if phrase not in source] == [], pattern
