"""Masks that are described by their documents equal the dense ones, on seeded random batches."""

import random

import numpy as np
import torch
from transformers import masking_utils

from seqsync.torch._models.transformers import mask, scope
from seqsync.torch._plan.runs import Runs
from seqsync.torch._sharded.attention import masks, planning
from seqsync.torch._sharded.attention.documents import (
    Documents,
    Sequences,
    flags_of,
    mask_of,
    starts_of,
)


def batches(count):
    for seed in range(count):
        torch.manual_seed(seed)
        rng = random.Random(seed)
        yield rng, (rng.randint(1, 3), rng.randint(1, 12))


def random_valid(rng, shape):
    """Returns no padding, padding on the right or on the left, or holes."""
    samples, tokens = shape
    right = torch.arange(tokens) < torch.randint(tokens + 1, (samples, 1))
    return rng.choice([torch.ones_like(right), right, right.flip(1), torch.rand(shape) < 0.7])


def dense(keys):
    key = torch.arange(keys.tokens)
    return (keys.low[..., None] <= key) & (key < keys.high[..., None]) & keys.valid[:, None]


def rows_of(shifts):
    return shifts.table() + np.arange(shifts.total)


def test_documents_give_the_sequences_of_their_tables():
    found = 0
    for rng, shape in batches(600):
        _, tokens = shape
        valid = random_valid(rng, shape)
        computed = valid | (torch.rand(shape) < rng.choice([0, 0.2, 1]))
        starts = starts_of(torch.rand(shape)[:, 1:] < rng.choice([0, 0.3]))
        window = rng.choices([0, 1, 3, tokens - 1, tokens], k=2)
        documents = Documents(tokens, starts, *window, flags_of(valid), rng.random() < 0.7)
        keys = masks.DocumentKeys(documents, gives_zeros=rng.random() < 0.7)
        if documents.padding_has_keys:
            assert documents.pairs() == (keys.high - keys.low).sum()

        actual = documents.sequences(flags_of(computed), keys.gives_zeros)
        if actual is not None:
            found += 1
            expected = masks.sequences(keys, computed)
            assert actual.lengths == expected.lengths
            assert actual.masks == expected.masks
            assert actual.shifts.key == expected.shifts.key
    assert found > 200


def random_predicate(rng, shape):
    predicate = masking_utils.causal_mask_function
    if rng.random() < 0.5:
        names = ["sliding_window_causal", "sliding_window_bidirectional"]
        makers = [getattr(masking_utils, f"{name}_mask_function", None) for name in names]
        predicate = rng.choice(list(filter(None, makers)))(rng.randint(1, 14))
    if rng.random() < 0.3:
        return predicate

    is_start = torch.rand(shape) < 0.3
    if hasattr(masking_utils, "remap_positions_for_packed_sequence") and rng.random() < 0.5:
        jumps = torch.rand(shape) < rng.choice([0, 0.2])  # inside a document
        positions = (1 - 3 * is_start + 2 * jumps).cumsum(1) + 30
        predicate = masking_utils.remap_positions_for_packed_sequence(predicate, positions)
    packed = masking_utils.packed_sequence_mask_function(is_start.cumsum(1))
    return masking_utils.and_masks(predicate, packed)


def test_the_predicates_of_transformers_are_described_exactly():
    by_documents = 0
    for rng, shape in batches(300):
        samples, tokens = shape
        predicate = random_predicate(rng, shape)
        valid = random_valid(rng, shape)
        options = {
            "mask_function": predicate,
            "attention_mask": valid.long(),
            "batch_size": samples,
            "kv_length": tokens,
        }
        keys = mask.describe(options, mask.padding_on_host(options), gives_zeros=True)
        by_documents += isinstance(keys, masks.DocumentKeys)
        token = torch.arange(tokens)
        expected = predicate(torch.arange(samples)[:, None, None], 0, token[:, None], token)
        assert torch.equal(dense(keys), expected & valid[:, None])
    assert by_documents > 200


def test_the_last_token_of_left_padding():
    for rng, shape in batches(200):
        _, tokens = shape
        valid = random_valid(rng, shape)
        actual = scope._last_of_left_padding(flags_of(valid), tokens)
        expected = scope._shift_left(valid) & (valid.cumsum(1) == 0)
        assert torch.equal(mask_of(actual, tokens), expected)


def test_renumbering_matches_the_tokens_in_the_order_of_their_ranks():
    for seed in range(100):
        rng = np.random.default_rng(seed)
        lengths = rng.integers(1, 9, 3)
        rows = np.sort(rng.permutation(30)[: lengths.sum()])
        source, planned = rng.integers(0, 3, (2, 30))
        sequence = np.arange(3).repeat(lengths)
        expected = np.empty_like(rows)
        expected[np.lexsort((planned[rows], sequence))] = rows[np.lexsort((source[rows], sequence))]

        sequences = Sequences(lengths.tolist(), [], Runs.of(rows - np.arange(len(rows))))
        actual = planning.renumbered(sequences, Runs.of(source), Runs.of(planned))
        assert np.array_equal(rows_of(actual), expected)
