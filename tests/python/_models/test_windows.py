"""A loop over windows is one planned attention, and any other flood of exchanges is reported."""

import copy
import inspect
import re
import textwrap
from pathlib import Path
from unittest import mock

import mock_gpu
import pytest
import torch
import transformers
from support.gpus import warned
from support.versions import needs
from torch import nn
from transformers.models.qwen2_5_vl import modeling_qwen2_5_vl as qwen

import seqsync.torch
from seqsync.torch._internals import versions
from seqsync.torch._models.transformers import attention_functions, window_loops

pytestmark = pytest.mark.slow
SIZES = {"hidden_size": 32, "intermediate_size": 32, "patch_size": 2}
GRIDS = [[3, 6, 10], [1, 4, 6]]  # with smaller windows at the edges


def tower(kind="sdpa"):
    torch.manual_seed(0)
    config = qwen.Qwen2_5_VLVisionConfig(
        **SIZES, depth=3, out_hidden_size=32, num_heads=2, window_size=8, initializer_range=0.2,
        fullatt_block_indexes=[1], attn_implementation=kind,
    )  # fmt: skip
    return qwen.Qwen2_5_VisionTransformerPretrainedModel(config)


def step(model, grids=GRIDS, channels=24, *others):
    torch.manual_seed(1)
    grids = torch.tensor(grids, device=model.device)
    pixels = torch.randn(int(grids.prod(1).sum()), channels).to(model.device, model.dtype)
    output = model(pixels, grids, *others)
    if not isinstance(output, torch.Tensor):
        output = output.get("pooler_output", output[0])
    output.sin().mean().backward()
    return seqsync.torch.whole(output), [p.grad for p in model.parameters()]


def compare(model, *arguments, **options):
    """Returns the number of attempts at planned attention in a step."""
    expected = step(copy.deepcopy(model), *arguments)
    with mock.patch.object(attention_functions, "attend", wraps=attention_functions.attend) as spy:
        actual = step(seqsync.torch.parallelize(model, **options), *arguments)
    torch.testing.assert_close(actual, expected, atol=5e-5, rtol=1e-4)
    return spy.call_count


@pytest.mark.oldest
def test_each_layer_attends_once(ranks):
    assert ranks(lambda: compare(tower()), workers=3) == [3] * 3


def centered(module, q, k, v, *args, **kwargs):
    return qwen.eager_attention_forward(module, q, k, v - v.mean(2, True), *args, **kwargs)


def variants():
    assert compare(tower("eager")) == 3
    for is_reentrant in (False, True):
        model = tower()
        model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
        assert compare(model) < 10
    compare(tower().double())  # which has no plan
    compare(tower(), tile_tokens=32)
    transformers.AttentionInterface.register("sdpa", centered)  # must get single windows
    compare(tower())


@pytest.mark.prerelease
def test_other_functions_checkpoints_and_tiles(ranks):
    ranks(variants, workers=2)


def in_a_later_release(folder, old, new):
    """Returns the result of `compare` and the warnings, after a change of the source."""
    source = textwrap.dedent(inspect.getsource(qwen.Qwen2_5_VLVisionAttention.forward))
    assert old in source
    path = folder / f"modeling_{seqsync.torch.rank()}.py"
    path.write_text(source.replace(old, new))
    names = vars(qwen) | {"__file__": str(path)}
    exec(compile(path.read_text(), path, "exec"), names)
    qwen.Qwen2_5_VLVisionAttention.forward = names["forward"]
    with warned() as texts:
        attempts = compare(tower())
    return attempts, texts


@pytest.mark.prerelease
def test_a_loop_with_other_options_attends_once(ranks, tmp_path):
    change = "scaling=self.scaling", "scaling=self.scaling / 2"
    assert ranks(in_a_later_release, tmp_path, *change) == [(3, [])] * 2


@pytest.mark.prerelease
def test_an_unknown_loop_is_exact_and_draws_one_warning(ranks, tmp_path):
    change = "scaling=self.scaling", "scaling=1 / q.shape[2]"
    (attempts, (text,)), _ = ranks(in_a_later_release, tmp_path, *change)
    assert attempts > 3 and "exchange tensors for each window" in text


def with_list_of_weights():
    torch.manual_seed(0)
    config = transformers.VideoLlama3VisionConfig(
        **SIZES, num_hidden_layers=2, num_attention_heads=2
    )
    model = transformers.VideoLlama3VisionModel(config)
    seen = []
    model.encoder.layers[0].self_attn.register_forward_hook(lambda *x: seen.append(x[2][1]))
    assert compare(model, GRIDS, 12, torch.tensor([2, 2])) == 2
    assert seen == [[None] * 4] * 2


@needs("transformers", "5.0", "this model")
@pytest.mark.prerelease
def test_a_loop_that_returns_its_weights(ranks):
    ranks(with_list_of_weights, workers=2)


def on_gpus():
    model = tower().cuda()
    compare(model)
    counts = []
    for frames in (3, 13):
        with mock_gpu.counting() as seen:
            step(model, [[frames, 6, 10]])
        counts.append(seen["collectives"])
    assert counts[1] <= 1.5 * counts[0]


@pytest.mark.prerelease
def test_collectives_do_not_grow_with_the_video(gpus):
    gpus(on_gpus, workers=2)


@pytest.mark.oldest
@pytest.mark.prerelease
def test_all_loops_of_the_library_are_known():
    loop = re.compile(r"for \w+, \w+, \w+ in zip\(\*splits\)")
    known = {}
    for path in Path(transformers.__file__).parent.glob("models/*/modeling_*.py"):
        if count := len(loop.findall(path.read_text())):
            lines = window_loops._loops_in(str(path))
            known[path.stem] = count == sum(
                bool(window_loops._loop_at(str(path), x)) for x in lines
            )
    assert known and not [name for name in known if not known[name]]


@needs("transformers", versions.NEWEST_TESTED["transformers"], "these models")
def test_each_digest_is_that_of_its_model():
    for loop in window_loops.LOOPS:
        path = f"{transformers.__path__[0]}/models/{loop.model}/modeling_{loop.model}.py"
        assert loop in [window_loops._loop_at(path, x) for x in window_loops._loops_in(path)]


class Pooling(nn.Linear):
    def forward(self, x, rounds):
        x = super().forward(x)
        return sum((x + i).mean(1) for i in range(rounds))


def flood():
    model = seqsync.torch.parallelize(Pooling(4, 4))
    for rounds, expected in ((300, 0), (1300, 1)):
        with warned() as texts, torch.no_grad():
            model(torch.ones(1, 64, 4), rounds)
        assert len(texts) == expected
    line = Pooling.forward.__code__.co_firstlineno + 2
    assert f"test_windows.py:{line} makes over 1000 exchanges" in texts[0]


@pytest.mark.prerelease
def test_a_flood_of_exchanges_names_its_line(ranks):
    ranks(flood, workers=2)
