"""Generation inside `split`, against one process."""

import copy
import importlib
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
from support.models.generation import (
    OPTIONS,
    TOKENS,
    assert_same,
    compare,
    converse,
    models,
    no_warning,
    prompt,
    share,
)
from support.models.operators import Largest
from support.parity import assert_close, pair
from support.tiny_models import LARGE, text, tiny
from support.versions import has, needs
from transformers import AutoModelForSeq2SeqLM

from seqsync.errors import Error, SeqsyncWarning
from seqsync.torch import local_part, rank, split, whole
from seqsync.torch._models.adapter import Adapter
from seqsync.torch._sharded.rules import partial_attention

pytestmark = pytest.mark.oldest


def greedy():
    model, reference = models()
    converse(model, reference, prompt())
    assert Adapter.of(model).context.runtime.step_count == 2  # one for each long prompt
    converse(model, reference, prompt(3, left=(0, 150, 7)))
    compare(model, reference, prompt(tokens=2))  # one rank has no key
    if rank() == 0:  # outside the block
        assert share(model.generate(**prompt(), **OPTIONS).past_key_values) == 1


@pytest.mark.thorough
def test_greedy_search_and_later_turns_shard_the_cache(ranks):
    ranks(greedy)


def architecture(kind, attention):
    converse(*models(kind, attention), prompt(2, left=(70,)))


@pytest.mark.prerelease
@pytest.mark.parametrize(
    ("kind", "attention"),
    [
        ("qwen2", None),
        ("gemma2", "eager"),
        ("gpt_oss", "eager"),
        ("gpt2", None),
        ("gpt_neox", None),
        ("gemma3_text", None),
        ("mixtral", None),
    ],
)
def test_windows_softcaps_and_sinks(ranks, kind, attention):
    tiny(kind)  # the ranks inherit the imports
    ranks(architecture, kind, attention, workers=3)


@no_warning()
def sampling_and_stopping():
    model, reference = models()
    batch = prompt(2, left=(9,))
    options = batch | OPTIONS | {"do_sample": True, "num_return_sequences": 2}
    torch.manual_seed(0)
    expected = reference.generate(**options)
    state = torch.get_rng_state()
    for seed in (0, rank()):
        torch.manual_seed(seed)
        with split(model):
            assert_same(model.generate(**options), expected)
        assert torch.equal(torch.get_rng_state(), state) == (seed == 0)

    def on_one_rank(ids, scores):
        return torch.full((len(ids),), rank() == 1 and ids.shape[1] == TOKENS + 3)

    with split(model):
        timed = model.generate(**batch, **OPTIONS, max_time=1e-9 if rank() else 1e9)
        stopped = model.generate(**batch, **OPTIONS, stopping_criteria=[on_one_rank])
        with pytest.raises(Error, match="differ in input_ids"):
            model.generate(torch.full((1, 40), 5 + rank()), **OPTIONS)
    assert len(timed.logits) == 1
    assert len(stopped.logits) == 3


@pytest.mark.prerelease
def test_ranks_draw_the_same_tokens_and_stop_together(ranks):
    ranks(sampling_and_stopping)


def in_a_thread():
    model, reference = models()
    batch = prompt()
    with ThreadPoolExecutor(1) as thread:
        with split(model), pytest.warns(SeqsyncWarning, match="enter the block in the thread"):
            thread.submit(model.generate, **batch, **OPTIONS).result()
        with no_warning():
            actual, _ = thread.submit(compare, model, reference, batch).result()
            model.generate(**batch, **OPTIONS)
    assert share(actual.past_key_values) < 0.6


@pytest.mark.prerelease
def test_a_streaming_thread_must_enter_the_block_itself(ranks):
    ranks(in_a_thread)


def alone():
    model, _ = models()
    batch = prompt()
    remedy = r"inside seqsync\.torch\.unsplit" if rank() == 0 else None
    with pytest.raises(Error, match=remedy), split(model):
        if rank() == 0:
            model.generate(**batch, **OPTIONS)
        model(**batch)


@pytest.mark.prerelease
def test_a_rank_that_generates_alone_in_the_block_gets_the_remedy(ranks):
    ranks(alone)


@torch.no_grad()
def decode(model, ids, cache=None):
    logits = []
    for _ in range(5):
        output = model(input_ids=ids, past_key_values=cache, use_cache=True)
        cache = output.past_key_values
        logits.append(whole(output.logits[:, -1]))
        ids = logits[-1].argmax(-1, keepdim=True)
    return torch.stack(logits), cache


def own_loop():
    # Before that version, transformers fails to build sdpa's mask for this second turn.
    model, reference = models(attention="sdpa" if has("torch", "2.5") else "eager")
    ids = prompt(2)["input_ids"]
    token = ids[:, :1]

    def script(model):
        first, cache = decode(model, ids)
        cache.crop(-3)
        cache.reorder_cache(torch.tensor([1, 0]))
        second, cache = decode(model, token, cache)
        with torch.inference_mode():
            third, _ = decode(model, ids[:, :40], copy.deepcopy(cache))
        fourth, cache = decode(model, token, cache)
        return torch.cat([first, second, third, fourth]), cache

    with split(model), no_warning():
        actual, cache = script(model)
    expected, expected_cache = script(reference)
    assert_close(actual, expected)
    assert share(cache) < 0.6
    assert len(cache.layers[0].keys.placement.runs.values) == 5  # pages, not tokens
    if rank() == 0:  # alone, and outside the block
        with pytest.warns(SeqsyncWarning, match="gathers"):
            assert_close(
                decode(model, token, cache)[0], decode(reference, token, expected_cache)[0]
            )


@pytest.mark.prerelease
def test_a_decoding_loop_may_edit_copy_and_keep_its_cache(ranks):
    ranks(own_loop)


def long_turn():
    model, reference = models()
    ids = prompt(tokens=1000)["input_ids"]
    # Its blocks would be larger than the whole mask of so few tokens.
    with split(model), mock.patch.object(partial_attention, "_BLOCK_SCORES", 1 << 18):
        with Largest() as largest:
            actual, _ = decode(model, ids, decode(model, ids)[1])
    assert largest.elements < 1000 * 1000 / 2
    assert_close(actual, decode(reference, ids, decode(reference, ids)[1])[0])

    # With a window, some blocks of queries see none of a rank's keys.
    with mock.patch.object(partial_attention, "_BLOCK_SCORES", 1):
        model, reference = pair(tiny("qwen2", sliding_window=20, **LARGE).eval())
        converse(model, reference, prompt(2, left=(70,)), turns=[120])


@pytest.mark.prerelease
def test_a_long_second_turn_builds_no_whole_mask(ranks):
    ranks(long_turn)


@no_warning()
def compiled_and_autocast():
    model, reference = models()
    with torch.autocast("cpu"), split(model):
        ids = prompt()["input_ids"]
        actual, _ = decode(model, ids)
        expected, _ = decode(reference, ids)
    assert actual.dtype == torch.bfloat16
    assert_close(actual[:2].float(), expected[:2].float(), 3e-2)  # later tokens may differ
    for layer in model.model.layers:
        layer.compile(backend="eager", fullgraph=True)
    converse(model, reference, prompt())


@pytest.mark.prerelease
@needs("torch", "2.6", "torch.compiler.set_stance")
def test_autocast_and_compiled_layers(ranks):
    ranks(compiled_and_autocast)


def freed_shards():
    model, _ = models()
    shards = []

    def check(module, args, output):
        assert all(shard() is None for shard in shards)
        keys = local_part(output.past_key_values.layers[0].keys)
        shards.append(weakref.ref(keys.untyped_storage()))

    with split(model):
        _, cache = decode(model, prompt()["input_ids"])
        model.model.register_forward_hook(check)
        decode(model, prompt(tokens=1)["input_ids"], cache)
        del cache
        model.generate(**prompt(), max_new_tokens=3, eos_token_id=None)
        assert [shard() for shard in shards] == [None] * 8


@pytest.mark.prerelease
def test_a_rank_keeps_no_earlier_shards(ranks):
    ranks(freed_shards)


def other_searches():
    model, reference = models()
    batch = prompt(tokens=80)
    for reason, options in {
        "StaticCache": {"cache_implementation": "static"},
        "beam search": {"num_beams": 3},
        "assisted": {"assistant_model": tiny(num_hidden_layers=1).eval(), "eos_token_id": 2},
    }.items():
        with pytest.warns(SeqsyncWarning, match=reason):
            compare(model, reference, batch, **options)
    with no_warning():
        compare(model, reference, batch, use_cache=False)


def other_models():
    t5 = tiny("t5", AutoModelForSeq2SeqLM, d_ff=48, num_decoder_layers=2, decoder_start_token_id=0)
    return {
        "encoder-decoder": t5,
        "a state other than": tiny("lfm2", layer_types=["conv", "full_attention"]),
        "with other code": tiny("bloom"),
    }


def whole_caches():
    other_searches()
    for reason, model in other_models().items():
        with pytest.warns(SeqsyncWarning, match=reason):
            compare(*pair(model.eval()), prompt(tokens=80))


@pytest.mark.prerelease
def test_other_caches_and_searches_are_right_and_warn(ranks):
    other_models()  # the ranks inherit the imports
    ranks(whole_caches)


@no_warning()
def adapters():
    import peft

    lora = peft.LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
    prefix = peft.PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=4)
    for config in (prefix, lora):
        model, reference = pair(peft.get_peft_model(tiny(**LARGE), config).eval())
        actual, _ = compare(model, reference, prompt())
        assert share(actual.past_key_values) < 0.6
    ids = prompt()["input_ids"]
    with split(model):
        logits, cache = decode(model, ids)
    assert_close(logits, decode(reference, ids)[0])
    assert share(cache) < 0.6


@pytest.mark.prerelease
def test_peft(ranks):
    importlib.import_module("peft")
    ranks(adapters)


def groups(transport):
    model, reference = models(cp_size=2, transport=transport)
    group = rank() // 2
    torch.manual_seed(group)
    converse(model, reference, prompt(1 + group), turns=[120] * group)
    for _ in range(3):  # the groups train on together, after different numbers of calls
        model(**text(1, 40)).loss.backward()


@pytest.mark.prerelease
@pytest.mark.parametrize("transport", ["device", "daemon"])
def test_each_group_generates_from_its_own_prompts(ranks, transport):
    ranks(groups, transport, workers=4)
