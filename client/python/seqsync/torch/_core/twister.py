"""Advances PyTorch's generator for the CPU as a dropout does, without drawing its mask.

One process draws a number for each attention weight. A rank that drew them all would be slower
than its attention. But the generator is a Mersenne Twister, whose words follow a linear recurrence.
So the words `n` places ahead are a sum of the next ones, with the coefficients of `x**n` modulo the
polynomial of that recurrence. Here an int holds a polynomial over GF(2).
"""

from __future__ import annotations

import functools

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

_WORDS = 624  # of the state
_MIDDLE = 397
_TWIST = 0x9908B0DF
_DEGREE = 19937
_POSITION, _FIRST_WORD = 2, 3  # in the result of `get_state`, as 64-bit numbers
_DRAWN_MAX = 1 << 16  # words, up to which a jump is no faster


def skip_dropout(elements: int) -> None:
    """Leaves the global generator where a dropout on so many `elements` leaves it."""
    fixed, each = _words_of_dropout()
    count = fixed + each * elements if elements else 0
    # A jump needs a state that the recurrence has made, and moves by whole states.
    drawn = count if count <= _DRAWN_MAX else _WORDS + count % _WORDS
    generator = torch.Generator()
    generator.set_state(torch.get_rng_state())
    _draw(generator, drawn)
    state = generator.get_state()
    if count > drawn:
        _words(state)[:] = _words_ahead(generator, count - drawn)
    torch.set_rng_state(state)


@functools.cache
def _words_of_dropout() -> tuple[int, int]:
    """Returns the words for each mask and for each element. With MKL, a mask may take one seed."""
    counts = []
    for elements in (1, 2):
        generator = torch.Generator()
        torch.empty(elements, device="cpu").bernoulli_(0.5, generator=generator)
        counts.append(int(generator.get_state().view(torch.int64)[_POSITION]))
    each = counts[1] - counts[0]
    return counts[0] - each, each


def _draw(generator: torch.Generator, words: int) -> None:
    torch.empty(words, dtype=torch.int16, device="cpu").random_(generator=generator)


def _words(state: Tensor) -> NDArray[np.uint64]:
    return state.numpy().view(np.uint64)[_FIRST_WORD : _FIRST_WORD + _WORDS]


def _words_ahead(generator: torch.Generator, distance: int) -> NDArray[np.uint32]:
    """Returns the words of the state `distance` draws later. It changes `generator`."""
    states = []
    for _ in range(_DEGREE // _WORDS + 2):
        states.append(_words(generator.get_state()).astype(np.uint32))
        _draw(generator, _WORDS)
    windows = np.lib.stride_tricks.sliding_window_view(np.concatenate(states), _WORDS)
    words: NDArray[np.uint32] = np.bitwise_xor.reduce(windows[_terms_of_power(distance)])
    return words


@functools.lru_cache(64)
def _terms_of_power(exponent: int) -> NDArray[np.intp]:
    """Returns the degrees of the terms of `x**exponent` modulo the recurrence's polynomial."""
    power = 1
    for bit in f"{exponent:b}":
        power = int(f"{power:b}", 4) << int(bit)  # A square has the same terms, twice as far apart.
        while power.bit_length() > _DEGREE:
            # The polynomial's second term is so far below its first that this many cancel at once.
            shift = max(power.bit_length() - (_WORDS - 1) - _DEGREE, 0)
            power ^= _times_polynomial(power >> (_DEGREE + shift)) << shift
    return np.flatnonzero([bit == "1" for bit in reversed(f"{power:b}")])


def _times_polynomial(factor: int) -> int:
    """Multiplies by the polynomial, by Horner's rule over the bits of the twist."""
    product = factor
    for i in range(32):
        product = ((product << _WORDS) ^ (product << _MIDDLE)) >> (i < 31)
        if _TWIST >> i & 1:
            product ^= factor
    return product
