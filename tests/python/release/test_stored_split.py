"""The models and outputs that a release saved under SEQSYNC_SPLIT have that release's numbers."""

import pickle

import pytest
import torch
import torch.distributed as dist
from release_checks import (
    assert_continues,
    assert_split,
    count_rows,
    decompressed,
    numbers,
    skip_with_older_libraries,
)
from release_jobs import TOKENS, train
from support.parity import assert_close
from support.split.variable import set_variable
from torch.nn.parallel import DistributedDataParallel

import seqsync

RELEASES = "07dc2b9a", "dedd0721", "0887eb71", "8836ae37", "35152cdd"
# For each pickle, a module that sees only this rank's tokens in a turn.
SHARDED = {
    "bare": "layers.1.linear1",
    "ddp": "layers.1.linear1",
    "llama": "model.layers.1.mlp.up_proj",
}

pytestmark = pytest.mark.parametrize("release", RELEASES)


def go_on(release, name, has_variable):
    """Returns the number of this rank's tokens in the last forward pass of the training."""
    if has_variable:
        set_variable(2)
    stored = numbers(f"{release}_split.pt")[name]
    job = decompressed(stored["pickle"])
    job = pickle.loads(pickle.dumps(job))  # this version can store it again
    if name != "ddp":
        job["model"] = DistributedDataParallel(job["model"])
    model = job["model"].module
    rows = count_rows(model.get_submodule(SHARDED[name]))

    expected = stored | {"losses": stored["losses"][dist.get_rank()]}
    assert_continues(model, train(job, stored["batches"]), expected)
    own = rows[-1]
    if name == "llama" and dist.get_rank() == 0:  # one rank alone can generate
        prompt = stored["generated"][:, :TOKENS]
        ids = model.eval().generate(prompt, max_new_tokens=4, do_sample=False)
        assert torch.equal(ids, stored["generated"])
    return own


def test_it_trains_whole_without_the_variable(launch, release):
    skip_with_older_libraries(release)
    for tokens in launch(lambda: {name: go_on(release, name, False) for name in SHARDED}):
        assert tokens == dict.fromkeys(SHARDED, TOKENS)


@pytest.mark.parametrize("name", ["bare", "llama"])
def test_it_is_split_with_the_variable(launch, release, name):
    skip_with_older_libraries(release)
    assert_split(launch(go_on, release, name, True))


def test_a_loaded_ddp_has_the_same_numbers_with_the_variable(launch, release):
    """The variable watches the constructor of DDP, which unpickling does not call."""
    skip_with_older_libraries(release)
    launch(go_on, release, "ddp", True)


def read_output(release):
    stored = numbers(f"{release}_output.pt")
    for pickled in stored["pickles"]:
        output = pickle.loads(pickle.dumps(decompressed(pickled)))
        assert_close(output.loss, stored["loss"])
        assert_close(output.logits.logsumexp(-1), stored["log_sums"])
        assert_close(torch.stack(output.hidden_states), stored["hidden_states"])
        with pytest.raises(seqsync.UnsupportedError, match="use_cache=True"):
            output.past_key_values.get_seq_length()


def test_a_saved_output_has_the_plain_values(ranks, release):
    skip_with_older_libraries(release)
    ranks(read_output, release, workers=1)
