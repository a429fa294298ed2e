"""A CTC loss has PyTorch's values and gradients, and never makes the logits whole."""

import functools
import itertools
import os

import pytest
import torch
import torch.distributed as dist
import transformers
from support.split.jobs import WIDTH, Net, compare, compare_on_gpus, expecting
from support.split.short import threshold
from support.split.variable import set_variable
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from seqsync.torch._sharded.logits import ctc
from seqsync.torch._sharded.logits.formula import Formula
from seqsync.torch._sharded.semantics.views import gathered
from seqsync.torch._sharded.tensor import is_split
from seqsync.torch._split.outputs.logits import defer
from seqsync.torch._split.outputs.logits.tensor import is_deferred

CLASSES = 1 << 13
# One sample repeats labels, one has none, and the last has too few frames for its own.
PADDED = torch.tensor([[5, 5, 2, 5], [-100] * 4, [1, 4, 2, -100], [4, 4, 4, 1]])
FRAMES = [12, 7, 9, 4]
LABELS = [4, 0, 3, 4]


def head_operands(classes=40):
    torch.manual_seed(0)
    shapes = (4, 12, 3), (classes, 3)
    return [torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in shapes]


def check(loss_of, classes=40):
    """Compares a loss on deferred logits of [frames, samples, classes] with that on plain ones."""
    operands = head_operands(classes)
    logits = defer(Formula(), operands)
    results = []
    for x in (logits, F.linear(*operands)):
        loss = loss_of(x.transpose(0, 1))
        results.append([loss, *torch.autograd.grad(loss.square().sum(), operands)])
    torch.testing.assert_close(*results, equal_nan=True)
    assert is_deferred(logits)


@pytest.mark.oldest
@pytest.mark.parametrize("reduction", ["none", "sum", "mean"])
@pytest.mark.parametrize("blank", [0, 3, 39])
def test_each_form_of_the_arguments(blank, reduction):
    criterion = nn.CTCLoss(blank, reduction, zero_infinity=True)
    joined = PADDED[PADDED >= 0].int()
    check(lambda x: criterion(x.log_softmax(2), PADDED, FRAMES, LABELS))
    check(lambda x: criterion(x.log_softmax(2), joined, *torch.tensor([FRAMES, LABELS])))
    check(lambda x: criterion(x[2:, 0].log_softmax(1), PADDED[0], *torch.tensor([9, 4])))
    check(lambda x: criterion(x, PADDED, FRAMES, LABELS))  # not normalized


def test_rare_arguments():
    check(lambda x: torch.ctc_loss(x, PADDED, FRAMES, LABELS, 3, 2, True))
    check(lambda x: torch.ctc_loss(x, PADDED, FRAMES, target_lengths=LABELS, reduction=0))
    check(lambda x: F.ctc_loss(x, PADDED[0, :0], FRAMES, [0] * 4))
    check(lambda x: F.ctc_loss(x, PADDED.float(), [12] * 4, LABELS))
    check(lambda x: F.ctc_loss(x, PADDED % 2 + 1, [12] * 4, LABELS), classes=3)  # all are labels


@pytest.mark.parametrize(
    "arguments",
    [
        (PADDED, FRAMES, LABELS, 40),
        (PADDED, FRAMES, LABELS[1:]),
        (PADDED, FRAMES, [5] * 4),
        (PADDED, [13] * 4, LABELS),
        (PADDED[0], FRAMES, LABELS),
    ],
)
def test_invalid_arguments_get_pytorchs_error(arguments):
    messages = set()
    for x in (defer(Formula(), head_operands()), F.linear(*head_operands())):
        with pytest.raises(RuntimeError) as error:
            F.ctc_loss(x.transpose(0, 1), *arguments)
        messages.add(str(error.value))
    assert len(messages) == 1


def on_few_columns(function, x, *rest):
    return ctc.loss(lambda merge, samples: merge(x, samples), function, x, *rest)


def test_a_kernel_that_normalizes_its_input_as_cudnn_does():
    def kernel(x, *rest):
        return F.ctc_loss(x.log_softmax(2), *rest, zero_infinity=True)

    x = F.linear(*head_operands()).transpose(0, 1)
    losses = kernel(x, PADDED, FRAMES, LABELS), on_few_columns(kernel, x, PADDED, FRAMES, LABELS)
    torch.testing.assert_close(*([loss, *torch.autograd.grad(loss, x)] for loss in losses))


# From logits of [samples, frames, classes] to the input of the loss


def transposed_first(logits):
    return logits.transpose(0, 1).log_softmax(2)


def transposed_last(logits):
    return F.log_softmax(logits, dim=-1).permute(1, 0, 2)


def sliced(logits):
    """SenseVoice's first frames are for other losses."""
    return torch.log_softmax(logits[:, 4:].transpose(1, 0).contiguous(), 2).double()


def not_normalized(logits):
    return logits.movedim(1, 0) / 2


def computed(logits):
    return logits.mT.log_softmax(1).permute(2, 0, 1)


def loss_of(scores):
    frames, samples, _ = scores.shape
    lengths = [frames - 3 * i for i in range(samples)]
    loss = F.ctc_loss(scores, PADDED[:samples] * 1000, lengths, LABELS[:samples])
    assert not is_split(scores) or gathered(scores) is None
    return loss / frames


class Recognizer(Net):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(WIDTH, CLASSES)
        self.double()  # in float32, the rounding of CTC's sums could hide a fault

    def forward(self, x, finish):
        return finish(self.head(super().forward(x.to(self.head.weight.dtype))))


def batch_of(job, samples, frames=45):
    return torch.cat([job.batch(frames + job.rank) for _ in range(samples)])


def assert_deferred(x):
    assert is_deferred(x) == ("SEQSYNC_SPLIT" in os.environ)


def in_each_place(spelling, samples, job):
    """The call returns the loss, then the input of the loss, and then the logits."""

    def with_loss(logits):
        return logits, loss_of(spelling(logits)), spelling(logits).argmax(2)

    def step(_, number):
        x = batch_of(job, samples)
        if number == 0:
            output, loss, best = model(x, with_loss)
        else:
            output = model(x, spelling if number == 1 else lambda logits: logits)
            scores = output if number == 1 else spelling(output)
            loss, best = loss_of(scores), scores.argmax(2)
        job.log += [best.sum().item(), output.is_contiguous()]
        if spelling is not computed:
            assert_deferred(output)
        return loss

    model = job.wrap(Recognizer)
    job.train(model, step)


def other_uses(job):
    def hooked(logits):
        scores = transposed_first(logits)
        loss = loss_of(scores)
        scores.register_hook(lambda grad: 2 * grad)
        return loss

    def written(logits):
        view = logits.transpose(0, 1)
        earlier = view.log_softmax(2)
        view[..., 0] += 3
        return loss_of(earlier) + loss_of(transposed_last(logits))

    def whole_loss(logits):
        return F.ctc_loss(transposed_first(logits), PADDED[:3], [45] * 3, LABELS[:3]) / 45

    uses = [
        hooked,
        written,
        lambda x: checkpoint(whole_loss, x, use_reentrant=False),
        torch.compile(whole_loss, backend="eager"),
        lambda x: x.log_softmax(2).unflatten(2, (4, -1))[:, :, 1].mean(),
    ]
    model = job.wrap(Recognizer)
    job.train(model, lambda _, i: model(batch_of(job, 3), uses[i]), steps=len(uses))


def without_impossible_samples(job):
    """FunASR and ESPnet call the loss's node to find samples whose gradient is not finite."""

    def finish(logits):
        scores = transposed_first(logits)
        rest = PADDED, *torch.tensor([FRAMES, LABELS])
        losses = F.ctc_loss(scores, *rest, reduction="none")
        kept = losses.grad_fn(torch.ones_like(losses)).sum([0, 2]).isfinite()
        assert kept.tolist() == [True, True, True, False]
        return logits, F.ctc_loss(scores[:, kept, :], *(x[kept] for x in rest))

    def step(_, number):
        x = batch_of(job, 4)
        logits, loss = finish(model(x, lambda y: y)) if number else model(x, finish)
        assert_deferred(logits)
        return loss

    model = job.wrap(Recognizer)
    job.train(model, step, steps=2)


@expecting(whole=True)
def beside_a_short_batch(job):
    def step(_, number):
        x = job.batch(54 if number and job.rank else 300)
        scores = model(x, lambda logits: logits.log_softmax(2))
        assert_deferred(scores)
        return loss_of(scores.transpose(0, 1))

    model = job.wrap(Recognizer)
    job.train(model, step)


@pytest.mark.slow
@pytest.mark.prerelease
def test_training_equals_the_plain_run(launch):
    spellings = transposed_first, transposed_last, sliced, not_normalized, computed
    loops = [functools.partial(in_each_place, x, 3) for x in spellings]
    loops.append(functools.partial(in_each_place, sliced, 1))
    loops += other_uses, without_impossible_samples, beside_a_short_batch
    launch(compare, 2, [("DDP", loop) for loop in loops])


@expecting(tolerance=2**-7)  # one step of bfloat16
def with_autocast(job):
    """On a GPU, `log_softmax` gives float32, also if it is computed after autocast has ended."""

    def step(*_):
        with torch.autocast("cuda", torch.bfloat16):
            scores, loss = model(batch_of(job, 3), lambda x: (y := transposed_last(x), loss_of(y)))
        assert scores.dtype == torch.float32
        loss = loss + loss_of(scores)
        assert_deferred(scores)
        return loss

    model = job.wrap(lambda: Recognizer().float())
    job.train(model, step, steps=1)


@expecting(tolerance=1e-4)  # it computes the loss in float32; see _models/test_gpu_speech.py
def wav2vec2(job):
    sizes = dict(hidden_size=16, num_hidden_layers=2, num_attention_heads=2, intermediate_size=32)
    sizes |= dict(conv_dim=(8, 8), conv_stride=(5, 2), conv_kernel=(10, 3), vocab_size=CLASSES)
    config = transformers.Wav2Vec2Config(
        **sizes, attention_dropout=0.0, layerdrop=0.0, mask_time_prob=0.0
    )

    def step(*_):
        audio = batch_of(job, 3, 25).flatten(1)
        mask = torch.arange(audio.shape[1]) < torch.tensor([[400], [200], [300]])
        output = model(audio, attention_mask=mask.long().cuda(), labels=PADDED[:3].cuda())
        assert_deferred(output.logits)
        return output.loss

    model = job.wrap(lambda: transformers.Wav2Vec2ForCTC(config))
    job.train(model, step, steps=1)


def on_gpus(folder):
    compare_on_gpus(folder, 2, [("DDP", with_autocast), ("DDP", wav2vec2)])
    x = torch.zeros(12, 4, 40, device="cuda")
    for blank, dtype in itertools.product((0, 3), (torch.int32, torch.int64)):
        arguments = x, PADDED[PADDED >= 0].to(dtype), [12] * 4, LABELS, blank
        uses_cudnn = torch._use_cudnn_ctc_loss
        assert on_few_columns(uses_cudnn, *arguments) == uses_cudnn(*arguments)


@pytest.mark.slow
@pytest.mark.prerelease
def test_autocast_transformers_and_the_choice_of_cudnn(gpus, tmp_path):
    gpus(on_gpus, tmp_path)


class Wide(nn.Module):
    def __init__(self):
        super().__init__()
        layers = (nn.TransformerEncoderLayer(512, 4, dropout=0, batch_first=True) for _ in range(2))
        self.layers = nn.Sequential(*layers)
        self.head = nn.Linear(512, 25000)

    def forward(self, x, steps):
        return after(steps, self.head(self.layers(x)))


def after(steps, x):
    for step in steps:
        x = step(x)
    return x


def peaks():
    """Returns a step's peak by its samples, its spelling and its steps inside the call."""

    def criterion(scores):
        frames, samples, _ = scores.shape
        count = frames // 15
        labels = torch.arange(samples * count) + 1
        return F.ctc_loss(scores, labels, [frames] * samples, [count] * samples)

    with torch.device("cuda"):
        model = nn.parallel.DistributedDataParallel(Wide())
    for _ in range(2):  # which allocates the gradients, the buckets and the workspaces
        model(torch.zeros(1, 64, 512, device="cuda"), [torch.sum]).backward()
    found = {}
    places = [(transposed_first, inside) for inside in range(3)] + [(computed, 2)]
    for samples, (spelling, inside) in itertools.product((1, 60), places):
        steps = spelling, criterion
        x = torch.zeros(samples, 12000 // samples, 512, device="cuda")
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        after(steps[inside:], model(x, steps[:inside])).backward()
        found[samples, spelling.__name__, inside] = torch.cuda.max_memory_allocated() - before
    return found


@threshold(0)
def shares_of_the_plain_peaks(folder):
    rank = int(os.environ["RANK"])
    dist.init_process_group("nccl", f"file://{folder}/store", rank=rank, world_size=2)
    plain = peaks()
    set_variable(2)
    return {case: peak / plain[case] for case, peak in peaks().items()}


@pytest.mark.slow
@pytest.mark.prerelease
def test_the_peak_for_many_short_samples_and_for_a_long_one(gpus, tmp_path):
    for shares in gpus(shares_of_the_plain_peaks, tmp_path, env={"MOCK_GPU_WITHOUT_VALUES": "1"}):
        assert max(shares.values()) <= 0.6, shares
