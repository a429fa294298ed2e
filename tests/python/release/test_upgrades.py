"""The changelog's upgrade steps give the numbers of the modes that ended with release 0.10.0.

store_modes.py has stored their gradients for one step, in which the ranks' texts differ in length.
"""

import copy
import os
import pickle

import pytest
import torch
import torch.distributed as dist
import transformers
from release_checks import (
    CONTINUED,
    assert_continues,
    decompressed,
    numbers,
    skip_with_older_libraries,
    unpickled,
)
from release_jobs import DECODER, gradients, parameters, sgd, train
from support.frameworks.trainers import SGD
from support.parity import assert_close, error
from support.split.variable import set_variable
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import seqsync.torch
from seqsync.torch import explain, parallelize

MODES = "35152cdd_modes.pt"
# The pickles with `per_rank_batches`: "bloom" has True.
PICKLES = [
    *((release, "bloom") for release in CONTINUED),
    *((release, "separate") for release in CONTINUED if release not in ("a3e76d3", "5f1cce2")),
]


def new_model():
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**DECODER, use_cache=False))
    model.load_state_dict(numbers(MODES)["weights"])
    return model


def own_loss(model, batches):
    return model(**batches[dist.get_rank()]).loss


def loss_of_all_labels(model, batches):
    """Its mean over the ranks is the loss of `per_rank_batches=True`."""
    own = batches[dist.get_rank()]
    count = torch.tensor(own["labels"][:, 1:].numel())
    dist.all_reduce(count)
    return model(**own, num_items_in_batch=count).loss * dist.get_world_size()


def whole_batch(batches):
    """Returns the samples of all ranks, padded to one length."""

    def padded(rows, value):
        return nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=value)

    rows = [batch["input_ids"][0] for batch in batches]
    return {
        "input_ids": padded(rows, 0),
        "attention_mask": padded([torch.ones_like(row) for row in rows], 0),
        "labels": padded(rows, -100),
    }


def gradients_in_ddp(model, loss_of):
    wrapped = DistributedDataParallel(model)
    loss_of(wrapped, numbers(MODES)["batches"]).backward()
    return gradients(model)


def set_variable_and_split_all(value):
    """Such short batches would run whole."""
    os.environ["SEQSYNC_SPLIT_ABOVE"] = "0"
    set_variable(value)


def upgrade_to_the_variable(value, mode, loss_of):
    set_variable_and_split_all(value)
    model = new_model()
    assert_close(gradients_in_ddp(model, loss_of), numbers(MODES)[mode])
    assert explain(model).split_calls


@pytest.mark.parametrize(
    "value, mode, loss_of",
    [
        ("auto", "separate", own_loss),
        ("auto", "joined", loss_of_all_labels),
        (2, "in_turns", own_loss),
    ],
    ids=["separate", "True", "turns"],
)
def test_the_variable_gives_the_gradients_of_each_mode(launch, value, mode, loss_of):
    launch(upgrade_to_the_variable, value, mode, loss_of)


def traps():
    set_variable_and_split_all("auto")
    stored = numbers(MODES)

    model = new_model()
    own_loss(model, stored["batches"]).backward()
    assert error(gradients(model), stored["separate"]) > 0.1
    mean = gradients(model) / dist.get_world_size()
    dist.all_reduce(mean)
    assert_close(mean, stored["separate"])

    assert error(gradients_in_ddp(new_model(), own_loss), stored["joined"]) > 0.1


def test_the_upgrade_needs_a_wrapper_and_for_true_the_count_of_all_labels(launch):
    launch(traps)


def with_trainer(folder):
    set_variable_and_split_all("auto")
    stored = numbers(MODES)
    data = [{name: x[0] for name, x in batch.items()} for batch in stored["batches"]]
    options = SGD | {"max_steps": 1, "warmup_steps": 0, "learning_rate": 1.0}
    model = new_model()
    start = parameters(model)
    arguments = transformers.TrainingArguments(folder, **options)
    transformers.Trainer(model, arguments, train_dataset=data).train()
    assert_close(start - parameters(model), stored["joined"])
    assert explain(model).split_calls


@pytest.mark.thorough
def test_trainer_avoids_both_traps(launch, tmp_path):
    launch(with_trainer, tmp_path)


def with_the_whole_batch():
    stored = numbers(MODES)
    model = parallelize(new_model())
    model(**whole_batch(stored["batches"])).loss.backward()
    assert_close(gradients(model), stored["joined"])
    assert explain(model).split_calls

    for option in "per_rank_batches", "check":
        with pytest.raises(TypeError, match=option):
            parallelize(new_model(), **{option: True})
    assert not hasattr(seqsync.torch, "turns")


def test_parallelize_gives_the_gradients_of_true_with_the_whole_batch(ranks):
    ranks(with_the_whole_batch)


def go_on_after_turns(cp_size, has_variable):
    if has_variable:
        set_variable_and_split_all(2)
    stored = numbers(MODES)
    model = decompressed(stored["pickles"][cp_size])
    assert torch.equal(parameters(model), parameters(new_model()))
    assert_close(gradients_in_ddp(model, own_loss), stored["in_turns"])
    if has_variable:
        assert explain(model).split_calls


@pytest.mark.parametrize("cp_size, has_variable", [(2, False), (2, True), (1, True)])
def test_a_model_that_was_pickled_after_a_loop_over_turns_goes_on(launch, cp_size, has_variable):
    skip_with_older_libraries("35152cdd")
    launch(go_on_after_turns, cp_size, has_variable)


def go_on_in_new_models():
    """Each copy reaches the weights that its release did, so none was lost in the pickle."""
    jobs = [unpickled(*each) for each in PICKLES]
    states = [
        (x["model"].config, x["model"].state_dict(), x["optimizer"].state_dict()) for x in jobs
    ]
    for (release, name), (config, weights, momenta) in zip(PICKLES, states, strict=True):
        model = transformers.AutoModelForCausalLM.from_config(copy.deepcopy(config))
        model.load_state_dict(weights)
        optimizer = sgd(model)
        optimizer.load_state_dict(momenta)
        wrapped = DistributedDataParallel(model)
        loss_of = own_loss if name == "separate" else loss_of_all_labels
        expected = numbers(CONTINUED[release])[name]
        for batches in expected["batches"]:
            loss_of(wrapped, batches).backward()
            optimizer.step()
            optimizer.zero_grad()
        assert_close(parameters(model), expected["parameters"])


def test_every_pickle_with_per_rank_batches_has_all_its_weights(launch):
    for release in CONTINUED:
        skip_with_older_libraries(release)
    launch(go_on_in_new_models)


def pass_different_batches():
    for release, name in PICKLES:
        with pytest.raises(seqsync.Error, match="differ in input_ids.*set SEQSYNC_SPLIT"):
            train(unpickled(release, name), numbers(CONTINUED[release])[name]["batches"])


def test_those_pickles_refuse_batches_that_differ_and_name_the_upgrade(ranks):
    for release in CONTINUED:
        skip_with_older_libraries(release)
    ranks(pass_different_batches)


def go_on_with_bloom(release):
    expected = numbers(CONTINUED[release])["bloom"]
    loaded = unpickled(release, "bloom")
    stored_again = pickle.loads(pickle.dumps(loaded))
    for job in loaded, stored_again:
        losses = train(job, map(whole_batch, expected["batches"]))
        assert_continues(job["model"], losses, expected)
        assert explain(job["model"]).split_share > 0.9


@pytest.mark.cases(prerelease=[*CONTINUED][1:-1])
@pytest.mark.parametrize("release", CONTINUED)
def test_a_pickled_bloom_goes_on_with_the_whole_batch(ranks, release):
    skip_with_older_libraries(release)
    ranks(go_on_with_bloom, release)
