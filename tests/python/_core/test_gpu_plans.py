"""cuDNN builds a plan for a new shape only where that pays, and the results stay right."""

import copy
import functools
from unittest import mock

import mock_gpu
import pytest
import torch
from support.core.kept import no_warning, plain, reentrant, selective
from support.parity import assert_close, gradient
from support.versions import needs
from torch import nn
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

import seqsync.torch
from seqsync.torch import Context, Mask
from seqsync.torch._core.gpu import cudnn_plans
from seqsync.torch._kernels import fused, names, rounded
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.segments import VarlenCall

pytestmark = needs("torch", "2.16", "cuDNN for several sequences")

HEADS, HEAD_DIM = 2, 8
WIDTH = HEADS * HEAD_DIM
TOLERANCE = 4 * torch.finfo(torch.bfloat16).eps
CUDNN = SDPBackend.CUDNN_ATTENTION
WAYS_TO_NAME_CUDNN = [
    functools.partial(sdpa_kernel, CUDNN),
    functools.partial(sdpa_kernel, [CUDNN, SDPBackend.FLASH_ATTENTION], set_priority=True),
]


def kernels_of(counts):
    return {name for name in mock_gpu.ATTENTION_KERNELS if counts[name]}


def test_a_shape_gets_its_plans_once_it_has_lost_their_time():
    history = cudnn_plans.PlanHistory()
    saving = 0.7 * cudnn_plans.PLAN_SECONDS
    assert [history.pays("shape", saving) for _ in range(4)] == [False, False, True, True]

    for shape in range(cudnn_plans._SHAPES_MAX):
        history.pays(shape, saving)
    assert not history.pays("shape", 0), "the history has no bound"


# The kernels that seqsync calls


def attend_by_sequence(lengths, causal, *operands):
    sequences = zip(*(x.transpose(0, 1).split(lengths, 1) for x in operands), strict=True)
    outputs = [F.scaled_dot_product_attention(*qkv, is_causal=causal) for qkv in sequences]
    return torch.cat(outputs, 1).transpose(0, 1)


def checked_step(context, lengths, causal):
    """Returns the counts of both passes, after comparing them with float32 on the CPU."""
    torch.manual_seed(0)
    *operands, grad = torch.randn(4, sum(lengths), HEADS, HEAD_DIM).bfloat16()
    exact = [x.float().requires_grad_() for x in operands]
    with sdpa_kernel(SDPBackend.MATH):
        expected = attend_by_sequence(lengths, causal, *exact)
    expected.backward(grad.float())

    leaves = [x.cuda().requires_grad_() for x in operands]
    with mock_gpu.counting() as counts, no_warning():
        with context.step(lengths, Mask.causal() if causal else Mask.full()) as step:
            out = step.gather(step.attention(*map(step.shard, leaves)))
        out.backward(grad.cuda())
    assert_close(out.float().cpu(), expected, TOLERANCE)
    for leaf, reference in zip(leaves, exact, strict=True):
        assert_close(leaf.grad.float().cpu(), reference.grad, TOLERANCE)
    return counts


def changing_packs():
    for split in ("keys", "heads"):
        context = Context(nn.Module(), split=split, placement="zigzag")
        first = [150, 40, 9]
        assert checked_step(context, first, True)["cudnn_plans"]
        for lengths in ([30, 170, 1], [201], [60, 61, 62, 63]):
            counts = checked_step(context, lengths, True)
            assert (counts["cudnn_plans"], kernels_of(counts)) == (0, {"flash"})
        counts = checked_step(context, first, True)
        assert counts["cudnn"] and not counts["cudnn_plans"]


def test_changing_packs_take_flash_and_a_repeated_one_keeps_cudnn(gpus):
    gpus(changing_packs)


def named_for_packs():
    pairs = [([150, 40], [141, 33, 2]), ([201], [187])]
    for split, causal in (("keys", True), ("keys", False), ("heads", True)):
        context = Context(nn.Module(), split=split, placement="contiguous")
        with sdpa_kernel(CUDNN):
            checked_step(context, [64], causal)
            for one, other in pairs:
                checked_step(context, one, causal)
                counts = checked_step(context, other, causal)
                assert counts["cudnn"] and not counts["cudnn_plans"], (split, causal, other)


@pytest.mark.prerelease
def test_cudnn_stays_for_packs_if_it_is_named_and_gets_rounded_sizes(gpus):
    gpus(named_for_packs)


def long_sequences():
    context = Context(nn.Module(), split="heads")
    options = {"device": "cuda", "dtype": torch.bfloat16, "requires_grad": True}

    def run(tokens):
        with mock_gpu.counting() as counts:
            with context.step([tokens], Mask.causal()) as step:
                q, k, v = (torch.empty(len(step.indices), n, 128, **options) for n in (32, 8, 8))
                loss = step.sum(step.attention(step.attention(q, k, v), k, v))
            loss.backward()
        return counts["cudnn_plans"], kernels_of(counts)

    run(4096)
    # These take about 0.1 s, 1 s and 20 s in cuDNN.
    repeated = [run(50_001) for _ in range(10)]
    assert repeated[0] == (0, {"flash"}) and repeated[-1] == (0, {"cudnn"})
    assert sum(plans for plans, _ in repeated) == 2
    assert [run(140_001), run(140_777)] == [(2, {"cudnn"}), (0, {"cudnn"})]
    assert [run(600_001), run(600_777)] == [(2, {"cudnn"})] * 2


@pytest.mark.prerelease
def test_cudnn_runs_where_its_speed_pays_for_its_plans(gpus):
    gpus(long_sequences, env=mock_gpu.settings(without_values=1))


# The script's own calls


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)

    def attend(self, *operands, **options):
        q, k, v = (x.unflatten(2, (HEADS, -1)).transpose(1, 2) for x in operands)
        return F.scaled_dot_product_attention(q, k, v, **options).transpose(1, 2).flatten(2)

    def forward(self, x, context, mask):
        x = x + self.attend(*self.qkv(x).chunk(3, 2), is_causal=True)
        return x + self.attend(x, context, context, attn_mask=mask)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(WIDTH, WIDTH)
        self.layers = nn.ModuleList([Layer(), Layer()])

    def forward(self, x, context, mask=None, run=lambda layer, *args: layer(*args)):
        x = self.first(x)
        for layer in self.layers:
            x = run(layer, x, context, mask)
        return x.float().square().mean()


def inputs(tokens, samples=1):
    return [torch.randn(samples, n, WIDTH).bfloat16().cuda() for n in (tokens, 8)]


def split_model(**options):
    """Returns a model on the GPU, and a copy in float32 on the CPU."""
    model = Model().bfloat16()
    reference = copy.deepcopy(model).float()
    seqsync.torch.parallelize(model.cuda(), **options)
    return model, reference


def assert_same_step(model, reference, loss, *batch):
    reference.zero_grad()
    batch = [x.cpu() if x.dtype == torch.bool else x.cpu().float() for x in batch]
    with sdpa_kernel(SDPBackend.MATH):
        expected = reference(*batch)
    expected.backward()
    assert_close(loss.cpu(), expected, TOLERANCE)
    assert_close(gradient(model).float().cpu(), gradient(reference), TOLERANCE)
    model.zero_grad()


def checked_call(model, reference, *batch):
    with mock_gpu.counting() as counts, no_warning():
        (loss := model(*batch)).backward()
    assert_same_step(model, reference, loss, *batch)
    return counts["cudnn_plans"], kernels_of(counts)


def reported(model):
    return [(x.name, x.calls) for x in seqsync.torch.explain(model).attention]


def changing_lengths():
    for split in ("heads", "keys"):
        model, reference = split_model(split=split)
        _, kernels = checked_call(model, reference, *inputs(70))
        assert "cudnn" in kernels and (names.CUDNN, 2) in reported(model)
        assert checked_call(model, reference, *inputs(90)) == (0, {"flash"})
        assert reported(model) == [(names.TORCH_FLASH, 2)]
        assert checked_call(model, reference, *inputs(75, samples=3)) == (0, {"flash"})

        # Flash takes no mask.
        mask = (torch.arange(8) < 6).view(1, 1, 1, 8).cuda()
        checked_call(model, reference, *inputs(70), mask)
        assert checked_call(model, reference, *inputs(80), mask) == (0, {"flash", "efficient"})
        assert torch.backends.cuda.cudnn_sdp_enabled()


@pytest.mark.prerelease
def test_self_and_cross_attention_of_changing_lengths_build_no_plans(gpus):
    gpus(changing_lengths)


def named_for_script():
    for naming in WAYS_TO_NAME_CUDNN:
        model, reference = split_model(split="heads")
        with naming():
            for tokens in (70, 90):
                checked_call(model, reference, *inputs(tokens))
            assert checked_call(model, reference, *inputs(83)) == (0, {"cudnn"})
        assert reported(model) == [(names.CUDNN, 2)]


@pytest.mark.prerelease
def test_the_scripts_call_keeps_cudnn_if_it_is_named(gpus):
    gpus(named_for_script)


def gradient_layouts():
    """All calls of 512 tokens have one plan, and the mock reports any that does not fit it."""
    choices = cudnn_plans.KernelChoices(cudnn_plans.PlanHistory())
    sdpa = functools.partial(F.scaled_dot_product_attention, is_causal=True)
    padded = functools.partial(rounded.on_batch, sdpa, sizes=(512, 512))

    def unpadded(*qkv):
        return choices.sdpa(sdpa, *qkv, causal=True)[0]

    def new(tokens, has_heads_first=False):
        x = torch.randn(1, tokens, HEADS, HEAD_DIM).bfloat16().cuda().transpose(1, 2)
        return (x.contiguous() if has_heads_first else x).requires_grad_()

    with sdpa_kernel(CUDNN), mock_gpu.counting() as counts:
        for function, tokens in (sdpa, 512), (padded, 500), (unpadded, 512):
            x = new(tokens)
            function(x, x, x).backward(new(tokens, has_heads_first=function is not sdpa))

        # The output of SDPA has the layout of its queries, and ours has not.
        x = new(512, has_heads_first=True)
        sdpa(x, x, x).backward(new(512))
        rows = x.detach()[0].transpose(0, 1)
        bounds = torch.tensor([0, 512], dtype=torch.int32)
        call = VarlenCall(None, None, bounds, bounds, 512, 512, True, None)
        out, lse, backward = fused.cudnn(call, rows, rows, rows, Options(scale=1.0))
        # On the thread of autograd, as in training
        x.register_hook(lambda _: backward([rows, out, lse, out], rows, rows) and None)
        x.sum().backward()
    assert counts["cudnn"] == 10

    x = new(512)
    with sdpa_kernel(CUDNN), mock_gpu.planted_faults() as findings:
        sdpa(x, x, x).backward(new(512, has_heads_first=True))
    assert len(findings) == 1 and "reused with other strides" in findings[0], findings


def test_calls_that_share_a_plan_have_one_layout_of_the_gradient(gpus):
    gpus(gradient_layouts, workers=1)


def saves_flash(_, operator, *args, **kwargs):
    return "flash" in operator.name()


def recomputations(split):
    runs = [plain, reentrant, selective(saves_flash)]
    for run, keeps in [*((run, False) for run in runs), (plain, True), (reentrant, True)]:
        model, reference = split_model(split=split, keep_attention=keeps)
        checked_call(model, reference, *inputs(70))
        batch = inputs(90)
        with no_warning():
            loss = model(*batch, run=run)
            # A second forward pass gives the same shapes their plans.
            with mock.patch.object(cudnn_plans, "PLAN_SECONDS", 0):
                with mock_gpu.counting() as second, torch.no_grad():
                    model(*batch)
                with mock_gpu.counting() as counts:
                    loss.backward()
        assert kernels_of(second) == {"cudnn"}
        assert kernels_of(counts) == {"flash"}, (run, keeps)
        assert_same_step(model, reference, loss, *batch)


@pytest.mark.prerelease
@pytest.mark.parametrize("split", ["heads", "keys"])
def test_a_recomputation_takes_the_kernel_of_its_forward_pass(gpus, split):
    gpus(recomputations, split)


class WithDropout(nn.Module):
    """Its two layers have one shape, and only the second has dropout."""

    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(8, 3 * WIDTH)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, HEADS, HEAD_DIM)).permute(2, 0, 3, 1, 4)
        q = F.scaled_dot_product_attention(q, k, v)
        return F.scaled_dot_product_attention(q, k, v, dropout_p=0.125).float().square().mean()


def with_dropout():
    def kernels_of_steps(lengths):
        torch.manual_seed(0)
        model = seqsync.torch.parallelize(WithDropout().to("cuda", torch.bfloat16), split="keys")
        for length in lengths:
            with mock_gpu.counting() as counts:
                model(torch.randn(1, length, 8).to("cuda", torch.bfloat16))
            yield kernels_of(counts)

    # A first step takes cuDNN only without dropout.
    assert [*kernels_of_steps([64, 200])] == [{"cudnn", "flash"}, {"flash"}]
    with sdpa_kernel(CUDNN):
        assert [*kernels_of_steps([64, 200])] == [{"cudnn"}] * 2


@pytest.mark.prerelease
def test_with_dropout_the_kernel_does_not_depend_on_earlier_steps(gpus):
    gpus(with_dropout)
