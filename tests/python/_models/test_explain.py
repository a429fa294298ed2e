"""`explain` and the warning on small savings agree with what a step really keeps and computes."""

import contextlib
import re
import warnings
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from support.models.scripts import Applies
from support.parity import assert_same_gradients, pair
from support.tiny_models import text, tiny
from support.versions import needs
from torch import nn
from torch.utils.checkpoint import checkpoint

from seqsync import SeqsyncWarning
from seqsync.torch import explain, parallelize, unsplit, world_size
from seqsync.torch._sharded.reporting.activations import Measurement


def saved_bytes(model, step, with_output=True):
    storages = {}

    def keep(x):
        storages[x.untyped_storage().data_ptr()] = x.untyped_storage()
        return x.detach()

    def run(*args, **kwargs):
        """A whole output counts too."""
        output = model(*args, **kwargs)
        if type(output) is torch.Tensor:
            keep(output)
        return output

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda x: x):
        step(run if with_output else model).backward()
    for weight in model.parameters():
        storages.pop(weight.data_ptr(), None)
    return sum(storage.nbytes() for storage in storages.values())


def check_share(model, step, cause=None, with_output=True):
    model, reference = pair(model)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            step(model).backward()
    claimed = explain(model).activation_share
    measured = saved_bytes(model, step, with_output) / saved_bytes(reference, step, with_output)
    print(f"claimed {claimed:.3f}, measured {measured:.3f}")
    assert measured - 0.02 <= claimed <= measured + 0.1
    said = [str(x.message) for x in caught if x.category is SeqsyncWarning]
    assert len(said) == bool(cause), said
    assert all("saves little memory" in each and cause in each for each in said), said
    assert not cause or cause in explain(model).memory_cause in str(explain(model))


def well_split():
    for kind in ("llama", "gpt2"):
        for reentrant in (None, True, False):
            model = tiny(kind)
            if reentrant is not None:
                model.gradient_checkpointing_enable({"use_reentrant": reentrant})
            batch = text(4, 120)
            check_share(model, lambda model, batch=batch: model(**batch).loss)
    layer = nn.TransformerEncoderLayer(32, 4, 64, batch_first=True)
    check_share(layer, lambda model: model(torch.ones(1, 1024, 32)).sum())
    layer = nn.TransformerEncoderLayer(32, 4, 64, batch_first=True)
    layer.self_attn.dropout = 0.0  # so that one process keeps no scores
    check_share(layer, lambda model: model(torch.ones(1, 1024, 32)).sum())


@pytest.mark.prerelease
def test_the_share_of_activations_is_the_measured_one(ranks):
    ranks(well_split)


class Attention(nn.Linear):
    def forward(self, x, mask=None, dropout=0.0):
        q, k, v = super().forward(x).unflatten(2, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        return F.scaled_dot_product_attention(q, k, v, mask, dropout)


def check_estimate(model, step):
    """`explain` must hit the measured share within 10 points. Returns it without the output."""
    model, reference = pair(model)
    step(model).backward()
    claimed = explain(model).activation_share
    measured = saved_bytes(model, step) / saved_bytes(reference, step)
    assert abs(claimed - measured) <= 0.1, (claimed, measured)
    return saved_bytes(model, step, False) / saved_bytes(reference, step, False)


def masks_and_dropout():
    torch.manual_seed(0)
    x = torch.randn(2, 256, 16)
    hidden = torch.ones(256, 256, dtype=torch.bool).triu(1)
    padding = torch.arange(256) >= torch.tensor([[256], [240]])
    both = {"src_mask": hidden, "src_key_padding_mask": padding}
    for masks, dropout in [({"src_mask": hidden}, 0), (both, 0), ({}, 0.1), (both, 0.1)]:
        layer = nn.TransformerEncoderLayer(16, 4, 16, dropout, batch_first=True)
        measured = check_estimate(layer, lambda model, masks=masks: model(x, **masks).sum())
        assert measured < 0.7 / world_size()  # or the case would not need a model of attention
    # No plan takes a bias, so each rank runs PyTorch's own kernel, and stores its weights.
    for options in [(~hidden, 0), (torch.randn(256, 256), 0.1)]:
        check_estimate(Attention(16, 48), lambda model, options=options: model(x, *options).sum())


@pytest.mark.prerelease
@pytest.mark.parametrize("workers", [2, 4])
def test_the_share_is_close_with_masks_and_attention_dropout(ranks, workers):
    ranks(masks_and_dropout, workers=workers)


def library_attention():
    torch.manual_seed(0)
    batch = text(2, 192, right=(0, 9))
    checkpointed = tiny(attention_dropout=0.1)
    checkpointed.gradient_checkpointing_enable({"use_reentrant": False})
    for model in (
        tiny(),
        tiny(attention_dropout=0.1),
        tiny(attn_implementation="eager").bfloat16(),
        tiny("bloom"),
    ):
        check_estimate(model, lambda model: model(**batch).loss)
    # The hooks of `saved_bytes` do not see the recomputed layer, so the estimate omits it here.
    with mock.patch.object(Measurement, "checkpointed", contextlib.nullcontext):
        check_estimate(checkpointed, lambda model: model(**batch).loss)


@pytest.mark.prerelease
@pytest.mark.parametrize("workers", [2, 4])
def test_the_share_is_close_for_the_attention_of_transformers(ranks, workers):
    tiny(), tiny("bloom")  # their imports, once for all ranks
    ranks(library_attention, workers=workers)


def badly_split():
    def convolutions(between):
        blocks = [nn.Sequential(between(), nn.Conv1d(32, 32, 3, padding=1)) for _ in range(3)]
        return nn.Sequential(nn.Conv1d(1, 32, 1), *blocks)

    x = torch.linspace(0, 1, 8192).view(1, 1, -1)
    check_share(convolutions(nn.RReLU), lambda model: model(x).sum(), "rrelu at")
    check_share(convolutions(nn.PReLU), lambda model: model(x).sum())
    check_share(convolutions(nn.ReLU), lambda model: model(x).sum())
    model = convolutions(lambda: nn.GroupNorm(8, 32)).bfloat16()
    check_share(model, lambda model: model(x.bfloat16()).sum())

    def block_by_block(model):
        hidden = torch.ones(1, 4096, 64)
        for block in model:
            hidden = hidden + block(hidden)
        return hidden.mean()

    blocks = [nn.Sequential(nn.LayerNorm(64), nn.Linear(64, 64)) for _ in range(3)]
    check_share(nn.Sequential(*blocks), block_by_block, "whole inputs", with_output=False)


@pytest.mark.prerelease
def test_a_step_that_saves_little_memory_warns_once(ranks):
    ranks(badly_split)


class Shifted(nn.Linear):
    """Its one head leaves no axis for the split of its flattened scores."""

    def forward(self, x):
        n = x.shape[1]
        flat = (super().forward(x) @ x.mT).flatten()
        return F.pad(flat, (n, 0)).view(n, n + 1).softmax(-1).sin().cos().mean()


def tensors_after_a_gather():
    check_share(Shifted(8, 8), lambda model: model(torch.ones(1, 2100, 8)), "flatten at")


def test_a_gather_is_the_cause_of_the_whole_tensors_that_follow(ranks):
    ranks(tensors_after_a_gather)


def undisturbed():
    model, reference = pair(nn.Sequential(nn.Linear(8, 8), nn.Tanh()))
    x = torch.randn(1, 64, 8)
    for each in (model, reference):
        with torch.autograd.graph.save_on_cpu():
            each(x).sum().backward()
    assert_same_gradients(model, reference)
    assert explain(model).activation_share is None
    assert re.search("activations were not counted: .*save_on_cpu", str(explain(model)))
    model = parallelize(nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)))
    loss = model(x).sum()
    nn.init.zeros_(model[1].weight)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@pytest.mark.prerelease
def test_counting_leaves_offloading_and_version_checks_alone(ranks):
    ranks(undisturbed)


class Checkpointed(nn.Module):
    def __init__(self, reentrant):
        super().__init__()
        self.first = nn.Linear(16, 16)
        self.attention = Attention(16, 48)
        self.reentrant = reentrant

    def forward(self, x):
        return checkpoint(self.attention, self.first(x), use_reentrant=self.reentrant)


def kept_attention():
    x = torch.ones(1, 256, 16)
    for reentrant in (False, True):
        shares = []
        for keeps in (False, True):
            model = parallelize(Checkpointed(reentrant), keep_attention=keeps)
            model(x).sum().backward()
            report = explain(model)
            assert ("keep_attention=True" in str(report)) == keeps
            shares.append(report.activation_share)
        # The option adds a rank's half of the output, and one float for each of the 4 heads of its
        # 128 tokens. One process has `x`, the checkpoint's input and the output, and an estimated
        # two thirds of the recomputed Q, K, V and output. A random state is scaled like a shard.
        random_state = world_size() * torch.get_rng_state().nbytes if reentrant else 0
        log_sum_exp = 256 * 4 * 4
        one_process = (3 + 2 / 3 * 4) * x.nbytes + log_sum_exp + random_state
        added = pytest.approx((x.nbytes / 2 + 128 * 4 * 4) / one_process, rel=1e-3)
        assert shares[1] - shares[0] == added == report.kept_attention_share


@pytest.mark.prerelease
def test_the_share_includes_kept_attention(ranks):
    ranks(kept_attention)


class FirstTokens(nn.Linear):
    def forward(self, x):
        first = super().forward(x)[:, :12]  # which all lie on rank 0
        for _ in range(100):
            first = super().forward(first).tanh()
        return first


def reasons():
    model = parallelize(nn.Sequential(nn.Linear(32, 32)))
    with pytest.warns(SeqsyncWarning, match="splits only 0%.*says why"):
        model(torch.ones(2, 15, 32)).sum().backward()
    assert (
        "100.0% ran whole in linear: its input of shape (2, 15, 32) has no axis of at least 16"
        in str(explain(model))
    )
    with torch.no_grad():
        model(torch.ones(2, 16, 32))
    text = str(explain(model))
    assert "100.0% of the FLOPs were split\n" in text and "ran whole" not in text
    assert "activations were not counted: the step's calls ran without gradients" in text

    model = parallelize(nn.Sequential(nn.LayerNorm(8)))
    with pytest.warns(SeqsyncWarning, match="splits only 0%.*says why"):
        model(torch.ones(2, 64, 8)).sum().backward()
    assert "no matrix product, convolution or attention" in str(explain(model))

    model = parallelize(FirstTokens(8, 8))
    model(torch.ones(1, 32, 8)).sum().backward()
    text = str(explain(model))
    assert "were split" not in text
    assert re.search("one rank of 2 computed 99% .* held 12 of 12 samples or tokens", text), text


def test_the_report_gives_reasons(ranks):
    ranks(reasons)


class Double(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return 2 * x

    @staticmethod
    def backward(ctx, grad):
        return 2 * grad


def kernels():
    for function in (Double.apply, lambda x: Double.apply(x)):
        model = parallelize(nn.Sequential(nn.Linear(2, 64), Applies(function)))
        with pytest.warns(SeqsyncWarning, match="saves no time in Double.*register_rule"):
            model(torch.randn(1, 4096, 2)).sum().backward()
        report = explain(model)
        assert {x.operator for x in report.kernels} == {"Double"}
        assert "of the FLOPs were split" not in str(report)


@pytest.mark.prerelease
def test_kernels_on_gathered_operands_are_listed(ranks):
    ranks(kernels)


def direct_calls():
    torch.compile(torch.sin, backend="eager")  # which is no part of the model
    model = nn.Module()
    model.encoder = nn.Sequential(nn.Sequential(nn.Conv2d(8, 8, 1)))
    model.block = nn.Sequential(nn.Linear(8, 16))
    model.head = nn.Sequential(nn.Linear(16, 4))
    model.last = nn.Linear(4, 1)
    parallelize(model)
    with torch.no_grad(), pytest.warns(SeqsyncWarning, match="runs unsplit.*torch.split"):
        x = model.encoder(torch.randn(1, 8, 8, 8)).flatten(2).mT
    with pytest.warns(SeqsyncWarning, match="checkpointed on its own"):
        x = checkpoint(model.block, x, use_reentrant=False)
    model.last(model.head(x)).sum().backward()
    report = explain(model)
    assert report.split_share == 16 * 4 / (8 * 8 + 8 * 16 + 16 * 4)
    assert report.other_layers == ["last"]


class Notes(nn.Linear):
    def forward(self, x):
        self.was_counted = torch.overrides.has_torch_function([x])
        return super().forward(x)


def repeated_calls():
    model = parallelize(Notes(8, 8))
    counted = []
    for tokens in (4, 4, 4, 4, 4, 5):
        with unsplit(model):
            model(torch.ones(tokens, 8)).sum().backward()
        counted.append(model.was_counted)
    assert counted == [True, True, False, True, False, True]


@pytest.mark.prerelease
def test_unsplit_calls_are_counted_only_in_measured_steps_and_at_new_sizes(ranks):
    ranks(repeated_calls, workers=1)


def exported():
    model = parallelize(nn.Sequential(nn.Linear(8, 8)))
    tokens = {0: torch.export.Dim("tokens")}
    x = torch.randn(5, 8)
    with unsplit(model):
        program = torch.export.export(model, (torch.randn(4, 8),), dynamic_shapes=(tokens,))
        assert torch.equal(program.module()(x), model(x))


@pytest.mark.prerelease
@needs("torch", "2.12", "this export")
def test_a_call_with_symbolic_sizes_is_not_counted(ranks):
    ranks(exported, workers=1)


@pytest.mark.prerelease
def test_unsplit_calls_and_single_layers_are_in_the_report(ranks):
    ranks(direct_calls)
