"""The verdicts of `python -m seqsync.torch.check` on kernels."""

import contextlib
import io
import re
import sys

import pytest
import torch

import seqsync.torch
from seqsync.torch import check
from seqsync.torch._samples.sample import Sample, sample


class Doubles(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return 2 * x

    @staticmethod
    def backward(ctx, grad):
        return 2 * grad


class HasNoEntry(Doubles):
    pass


class MixesGradients(Doubles):
    @staticmethod
    def backward(ctx, grad):
        return grad.cumsum(1)


class NeedsAllTokens(Doubles):
    @staticmethod
    def forward(ctx, x):
        return 2 * x.view(1, 12, 4)


def calling(kernel):
    return Sample("torch", lambda library, draw: kernel.apply(draw.tokens(1, 12, 4)))


def fails_on_rank_1(library, draw):
    if seqsync.torch.rank() == 1:
        raise RuntimeError("this GPU is too old\nand a second line")
    return draw.tokens(1, 12, 4)


OWN_SAMPLES = {
    "passes_missing": Sample("no_such_library.ops", None),
    "passes_incomplete": Sample("torch", lambda *_: __import__("its_cuda_part")),
    "passes_old": Sample("torch", fails_on_rank_1),
    "passes_gathered": calling(HasNoEntry),
    "passes_right": calling(Doubles),
    "wrong": calling(MixesGradients),
    "raises": calling(NeedsAllTokens),
}


def run_main(*options):
    """Returns the exit status and the lines, with X for each error."""
    for kernel in Doubles, MixesGradients, NeedsAllTokens:
        seqsync.torch.register_rule(kernel, "x:... -> ...")
    for name, own in OWN_SAMPLES.items():
        sample(own.library, name)(own.run)
    check.check = lambda *_: True  # attention has its own tests
    sys.argv = ["check", *options]
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        try:
            status = check.main()
        except (RuntimeError, SystemExit) as error:
            status = repr(error)
    text = re.sub(r"\d\.\de.\d\d", "X", printed.getvalue())
    return status, [" ".join(line.split()) for line in text.splitlines()]


@pytest.mark.prerelease
@pytest.mark.oldest
@pytest.mark.parametrize("transport", ["daemon", "device"])
def test_only_a_wrong_kernel_fails_the_check(ranks, transport):
    (status, lines), other = ranks(run_main, "--kernels", "passes_*", "--transport", transport)
    assert status == 0 and other == (0, [])
    assert lines[3:] == [
        "passes_incomplete cannot run even in one process: ModuleNotFoundError: "
        "No module named 'its_cuda_part'",
        "passes_old cannot run even in one process: RuntimeError: this GPU is too old (rank 1)",
        "passes_gathered X gathered for HasNoEntry",
        "passes_right X ok",
        "not installed: no_such_library",
        "1 ok, 0 failed, 1 gathered, 2 cannot run, 1 not installed",
    ]


def test_a_wrong_gradient_fails_on_all_ranks(ranks):
    (status, lines), other = ranks(run_main, "--kernels", "wrong")
    assert status == 1 and other == (1, [])
    assert "wrong X FAILED on rank 0, in the gradient of operands.0" in lines


@pytest.mark.prerelease
def test_an_exception_on_shards_names_the_kernel(ranks):
    for rank, (status, lines) in enumerate(ranks(run_main, "--kernels", "raises")):
        assert "Error" in status
        assert lines[-1] == f"raises FAILED on rank {rank}, but runs in one process"


@pytest.mark.prerelease
@pytest.mark.parametrize("pattern, status", [("none", 0), ("misspelt", "SystemExit(2)")])
def test_no_kernel_is_selected(ranks, pattern, status):
    assert ranks(run_main, "--kernels", pattern, workers=1) == [(status, [])]
