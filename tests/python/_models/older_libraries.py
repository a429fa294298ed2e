"""A transformers and a diffusers that are older than seqsync's own support, as trainers pin them.

Only `deploy/test older` names this file, and puts the packages of older-libraries.txt on the path.
"""

import importlib
import os
import warnings

import diffusers
import pytest
import torch
import transformers
from support.frameworks.trainers import SGD, assert_same, padded, samples, weights
from support.models import diffusion
from support.parity import assert_close, assert_same_gradients, pair
from support.split.variable import set_variable
from support.tiny_models import text, tiny

import seqsync.torch
from seqsync.torch import explain, parallelize
from seqsync.torch._internals import versions


def language_model(kind, **options):
    return tiny(kind, use_sliding_window=False, sliding_window=None, **options)


def test_the_libraries_are_older_than_the_supported_ones():
    assert not versions.is_supported(transformers.__name__)
    assert not versions.is_supported(diffusers.__name__)


def compare(model, reference, batch):
    outputs = []
    for each in model, reference:
        each.zero_grad()
        outputs.append(each(**batch))
        outputs[-1].loss.backward()
    assert_close(outputs[0].loss, outputs[1].loss)
    assert_same_gradients(model, reference)
    assert explain(model).split_share > 0.9


def parallelized(kind):
    model, reference = pair(language_model(kind))
    for batch in text(2, 301), text(2, 301, right=(0, 100)):
        compare(model, reference, batch)
    model.gradient_checkpointing_enable()
    compare(model, reference, batch)

    prompt = text(1, 40)["input_ids"]
    expected = reference.eval().generate(prompt, max_new_tokens=4)
    assert torch.equal(model.eval().generate(prompt, max_new_tokens=4), expected)
    with seqsync.torch.split(model):
        assert torch.equal(model.generate(prompt, max_new_tokens=4), expected)


@pytest.mark.parametrize("kind", ["llama", "qwen2"])
def test_a_language_model_is_split_like_any_module(ranks, kind):
    ranks(parallelized, kind)


def flux():
    model, inputs = diffusion.flux()
    model, reference = pair(model)
    batch = inputs(1, 7, 20)
    outputs = [seqsync.torch.whole(each(**batch).sample) for each in (model, reference)]
    assert_close(*outputs)
    sum(x.square().mean() for x in outputs).backward()
    assert_same_gradients(model, reference)
    assert explain(model).split_share > 0.9


def test_a_diffusion_model_is_split_like_any_module(ranks):
    ranks(flux)


def new_trainer(folder, kind="llama", **options):
    arguments = transformers.TrainingArguments(folder, **SGD | options)
    model = language_model(kind)
    return transformers.Trainer(model, arguments, padded, samples(), samples()[:5])


def train(folder):
    evaluating = {"eval_strategy": "steps", "eval_steps": 2}
    padding = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    results = {}
    for kind, options in ("llama", evaluating), ("qwen2", padding):
        trainer = new_trainer(folder, kind, **options)
        start = weights(trainer.model)
        trainer.train()
        if "SEQSYNC_SPLIT" in os.environ:
            assert explain(trainer.model).split_calls > 0
            assert explain(trainer.model).split_share > 0.9
        results[kind] = trainer.state.log_history, weights(trainer.model) - start
    return results


def with_and_without_the_variable(folder):
    expected = train(folder)
    set_variable(2)
    warnings.simplefilter("error", seqsync.SeqsyncWarning)
    assert_same(train(folder), expected)


def test_seqsync_split_gives_the_run_of_trainer(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    launch(with_and_without_the_variable, tmp_path)


def refusals(folder):
    from seqsync import _startup

    refusal = r"need transformers 4\.57 or later, but Trainer runs on 4\.46.*set SEQSYNC_SPLIT"
    with pytest.raises(seqsync.UnsupportedError, match=refusal):
        parallelize(new_trainer(folder))
    os.environ["SEQSYNC_CP_SIZE"] = "2"
    _startup.install()
    with pytest.raises(seqsync.UnsupportedError, match=refusal):
        new_trainer(folder).train()


def test_a_trainer_whose_ranks_would_share_a_batch_is_refused(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    launch(refusals, tmp_path)
