"""Runs a Trainer without and then with SEQSYNC_SPLIT, and compares the runs."""

import os
import warnings

import torch
import transformers

import seqsync.torch
from support.frameworks.trainers import SGD, assert_same, padded, samples, weights
from support.frameworks.zero_3 import gathered
from support.split.short import threshold
from support.split.variable import set_variable
from support.tiny_models import tiny

EVALUATING = {"eval_strategy": "steps", "eval_steps": 2, "per_device_eval_batch_size": 2}


def trained(trainer, models=None, **options):
    """`models` must have had split calls. By default these are all that the trainer has."""
    start = weights(trainer.model)
    trainer.train(**options)
    names = "model", "ref_model", "teacher_model"
    for model in models or [getattr(trainer, name, None) for name in names]:
        if model is not None and "SEQSYNC_SPLIT" in os.environ:
            assert seqsync.torch.explain(model).split_calls > 0
    with gathered(trainer.model) if trainer.is_deepspeed_enabled else warnings.catch_warnings():
        return trainer.state.log_history, weights(trainer.model) - start


def compare(cases, folder):
    expected = cases(folder)
    lines = set_variable(2)
    warnings.simplefilter("error", seqsync.SeqsyncWarning)
    assert_same(cases(folder), expected)
    return lines


def with_uneven_evaluation(folder):
    """Trainer pads the logits of the ranks to one length before it reduces them."""
    kinds = []

    def argmax(logits, labels):
        kinds.append(type(logits))
        return logits.argmax(-1)

    def metrics(prediction):
        return {"tokens": int(prediction.predictions.sum())}

    options = SGD | EVALUATING | {"per_device_eval_batch_size": 1, "max_steps": 2}
    long = [{"input_ids": x["input_ids"].repeat(4)} for x in samples()[:5]]
    trainer = transformers.Trainer(
        tiny(vocab_size=8192), transformers.TrainingArguments(folder, **options), padded, samples(),
        long, compute_metrics=metrics, preprocess_logits_for_metrics=argmax,
    )  # fmt: skip
    with threshold(0):  # These batches would fit, and then have plain logits.
        results = trained(trainer)
    assert "SEQSYNC_SPLIT" not in os.environ or torch.Tensor not in kinds  # they are deferred
    return {"evaluation": results}
