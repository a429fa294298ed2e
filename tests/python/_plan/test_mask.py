"""Masks as Python values."""

import math

import numpy
import pytest

import seqsync
from seqsync.torch import Mask


@pytest.mark.parametrize(
    "text",
    [
        "Mask.full()",
        "Mask.causal()",
        "Mask.window(0)",
        "Mask.window(5, 2)",
        "Mask.blocks(4)",
        "Mask.blocks(4, 30)",
        "Mask.frames(6)",
        "Mask.rectangles([(0, 2, 0, 2, 'causal'), (2, 5, 0, 1)])",
        "Mask.shared_prompt(3, [])",
        "Mask.shared_prompt(3, [2, 4])",
    ],
)
def test_a_mask_reads_as_it_was_written(text):
    assert repr(eval(text)) == text


def test_sizes_may_be_other_integers_and_windows_endless():
    assert repr(Mask.frames(numpy.int64(6))) == "Mask.frames(6)"
    assert Mask.window(math.inf) == Mask.window(2**40)


@pytest.mark.parametrize(
    "text, message",
    [
        ("window(-1)", "left is -1, but must be an int from 0 to 268435456"),
        ("window(4, 0.5)", "right is 0.5"),
        ("blocks(0)", "size is 0, but must be an int from 1"),
        ("blocks(4, -1)", "prefix is -1"),
        ("frames(16.0)", "size is 16.0"),
        ("rectangles([])", "0 areas, but it takes 1 to 1024"),
        ("rectangles((0, 1, 0, 1))", r"areas\[0\] is 0, but must be \(query start"),
        ("rectangles([(0, 1, -1, 1)])", r"areas\[0\]\[2\] is -1"),
        ("rectangles([(0, 1, 0, 1), (5, 3, 0, 1)])", r"areas\[1\] .* no query sees a key"),
        ("rectangles([(0, 2, 2, 4, 'causal')])", "no query sees a key"),
        ("rectangles([(0, 9, 0, 2), (1, 2, 5, 6), (8, 9, 1, 3)])", r"\(8, 9, 1, 3\) overlap"),
        ("shared_prompt(0, [1])", "prompt is 0"),
        ("shared_prompt(2, [1, 0])", r"answers\[1\] is 0"),
        ("shared_prompt(2, [1] * 1023)", "1023 answers, but it takes at most 1022"),
    ],
)
def test_an_invalid_argument_is_named(text, message):
    with pytest.raises(seqsync.Error, match=f"Mask.{text.partition('(')[0]}: .*{message}"):
        eval(f"Mask.{text}")
