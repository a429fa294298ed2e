"""Compiled layers equal one process over batches of changing lengths, and stop compiling."""

import copy
from unittest import mock

import pytest
import torch
from support.parity import assert_close, assert_same_gradients
from torch import nn
from torch.nn import functional as F

from seqsync.torch import explain, parallelize

pytestmark = pytest.mark.slow


def train(model, layers_of, batches, backend, loss_of=lambda output: output, warm_up=2):
    """Returns the report on the layers. Only `warm_up` batches may compile or rehearse."""
    from seqsync.torch._sharded.compiled import graph

    compiled = []

    def counting(module, inputs):
        compiled.append(module)
        return torch._dynamo.lookup_backend(backend)(module, inputs)

    torch.compiler.reset()
    reference = copy.deepcopy(model)
    for layer in layers_of(parallelize(model)):
        layer.compile(backend=counting, fullgraph=True)
    history = []
    with mock.patch.object(graph, "rehearse", wraps=graph.rehearse) as rehearse:
        for number, batch in enumerate(batches):
            losses = []
            for each in (model, reference):
                torch.manual_seed(number)
                each.zero_grad()
                losses.append(loss_of(each(**batch)))
                losses[-1].backward()
            assert_close(*losses)
            assert_same_gradients(model, reference)
            history.append((len(compiled), rehearse.call_count))
    report = explain(model)
    assert compiled and history[-1] == history[warm_up - 1], history
    assert report.split_share > 0.8
    return report.compiled


def uses_length(x):
    tokens = x.shape[1]
    return x / tokens**0.5 + torch.arange(tokens)[:, None] / tokens


def rotates(x):
    angles = torch.arange(x.shape[1])[:, None] * torch.linspace(0, 1, 4)
    pairs = torch.view_as_complex(x.reshape(*x.shape[:2], 4, 2))
    return torch.view_as_real(pairs * torch.polar(torch.ones_like(angles), angles)).flatten(2)


def mixes_tokens(x):
    shifted = F.pad(x[:, :-1], (0, 0, 1, 0))
    return x - x.mean(1, keepdim=True) + x.flip(1) * shifted


def writes_to_a_view_later(x):
    y = x * 2
    first = y.view(*y.shape[:2], 2, 4)[:, :, 0]
    mean = x.mean(1, keepdim=True)
    first.add_(1)
    return y + mean


def writes_to_a_root_later(x):
    y = x * 2
    first = y.view(*y.shape[:2], 2, 4)[:, :, 0]
    second = y[..., 4:]
    mean = x.mean(1, keepdim=True)
    y.mul_(3)
    return torch.cat([second, first], -1) + mean


def draws(x):
    return F.dropout(x, 0.3)


# The operators that stay outside the stretches, unless that depends on the plan.
BLOCKS = {
    uses_length: [],
    rotates: [],
    draws: ["dropout"],
    writes_to_a_view_later: ["mean", "add_"],
    writes_to_a_root_later: ["mean", "mul_"],
    mixes_tokens: None,
}


class Block(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function
        self.norm = nn.LayerNorm(8)
        self.out = nn.Linear(8, 8)

    def forward(self, x):
        return x + self.out(self.function(self.norm(x)))


def blocks():
    for function, outside in BLOCKS.items():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 8), Block(function), Block(function))
        batches = [{"input": torch.randn(2, tokens, 4)} for tokens in (40, 90, 33, 57)]
        # Flipped and shifted tokens lie in equal blocks or not, depending on the length's parity.
        warm_up = 3 if function is mixes_tokens else 2
        report = train(
            model, lambda m: m[1:], batches, "aot_eager", lambda y: y.square().mean(), warm_up
        )
        found = [reason.partition(",")[0] for reason in report[0].between]
        assert outside is None or found == outside, (function, report)


@pytest.mark.prerelease
def test_blocks_that_use_the_length_mix_tokens_or_write(ranks):
    ranks(blocks)


def writes_to_a_view_of_a_plain_tensor(x):
    scale = x.mean((0, 1))
    scale[:4].mul_(2)
    return x * scale


def writes_to_part_of_a_token(x):
    y = x * 2
    y[:, 0][:, :4].zero_()
    return y


def writes_under_a_view_of_a_token(x):
    y = x * 2
    first = y[:, 0].unsqueeze(1)
    y.mul_(3)
    return y + first


def writes_to_data(x):
    y = x * 2
    mean = y.mean(1, keepdim=True)
    y.data.clamp_(-0.1, 0.1)
    return y + mean


def overwrites_what_a_compiler_would_save(x):
    y = x * 2
    z = (y + 1).sin()
    y += y.mean(1, keepdim=True)
    w = (y + 2).sin()
    y[..., :4] = 0
    return y + z + w


def writing_blocks():
    for function in (
        writes_to_a_view_of_a_plain_tensor,
        writes_to_part_of_a_token,
        writes_under_a_view_of_a_token,
        writes_to_data,
        overwrites_what_a_compiler_would_save,
    ):
        print(function.__name__)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 8), Block(function))
        batches = [{"input": torch.randn(2, 40, 4)} for _ in range(2)]
        train(model, lambda m: m[1:], batches, "aot_eager", lambda y: y.square().mean())


@pytest.mark.thorough
def test_writes_after_a_stretch_reach_its_views_and_spare_its_gradients(ranks):
    ranks(writing_blocks)


class AssignsData(nn.Module):
    def forward(self, x):
        x.data = x.data.clamp(-0.1, 0.1)
        return x * x


def assigning_block():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), AssignsData())
    batches = [{"input": torch.randn(2, 40, 4)} for _ in range(2)]
    train(model, lambda m: m[1:], batches, "eager", torch.sum)


@pytest.mark.prerelease
def test_a_block_assigns_to_the_data_of_its_input(ranks):
    ranks(assigning_block)


def language_model(kind):
    from support.tiny_models import packed, tiny

    model = tiny(kind)
    batches = [packed(*x) for x in ((40, 9, 23), (70, 6, 12, 5), (17, 30, 11, 20, 23), (50, 27))]
    return model, lambda m: m.model.layers, batches, lambda output: output.loss


def wan(_):
    from diffusers import WanTransformer3DModel

    sizes = {"in_channels": 4, "out_channels": 4, "text_dim": 20, "freq_dim": 16, "ffn_dim": 56}
    model = WanTransformer3DModel(
        **sizes, num_attention_heads=2, attention_head_dim=24, num_layers=2, rope_max_seq_len=64
    )
    batches = [
        {
            "hidden_states": torch.randn(1, 4, *clip),
            "encoder_hidden_states": torch.randn(1, 18, 20),
            "timestep": torch.tensor([7]),
        }
        for clip in ((3, 8, 10), (5, 10, 10), (7, 6, 14), (9, 6, 6))
    ]
    return model, lambda m: m.blocks, batches, lambda output: output.sample.square().mean()


def wav2vec2(_):
    from transformers import Wav2Vec2Config, Wav2Vec2Model

    config = Wav2Vec2Config(
        hidden_size=32,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=2,
        conv_dim=(16, 16),
        conv_stride=(5, 2),
        conv_kernel=(10, 3),
        num_conv_pos_embeddings=8,
        num_conv_pos_embedding_groups=2,
    )
    lengths = 700, 930, 1210, 555, 603, 1961
    batches = [{"input_values": torch.randn(1, length)} for length in lengths]

    def loss_of(output):
        return output.last_hidden_state[..., :8].square().mean()

    return Wav2Vec2Model(config).eval(), lambda m: m.encoder.layers, batches, loss_of


def with_inductor(build, kind):
    torch._inductor.config.compile_threads = 1  # a pool of workers would outlive the test
    torch.manual_seed(0)
    model, layers_of, batches, loss_of = build(kind)
    # The width of Wan's clips first changes in the third batch. One process recompiles there too.
    # The lengths of wav2vec2 cross thresholds of the rules, and each side is rehearsed once.
    warm_up = {"wan": 3, "wav2vec2": 4}.get(kind, 2)
    return train(model, layers_of, batches, "inductor", loss_of, warm_up)[-1].stretches


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "kind, build, stretches",
    [
        ("llama", language_model, 2),
        ("mixtral", language_model, 3),
        ("wan", wan, 3),
        ("wav2vec2", wav2vec2, 2),
    ],
)
def test_models_under_inductor(ranks, tmp_path_factory, kind, build, stretches):
    cache = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path_factory.getbasetemp() / "inductor")}
    assert ranks(with_inductor, build, kind, env=cache) == [stretches] * 2
