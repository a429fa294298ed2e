"""`seqsync.torch.turns` gives a data-parallel loop of one's own the gradients that it has."""

import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.split.turn_loops import compare_turns, in_zero_2, without_turns
from support.split.variable import Denoiser
from support.tiny_models import text, tiny
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import seqsync.torch
from seqsync.torch._modes.batch_loop import timing


def in_ddp(module, optimizer):
    def step():
        optimizer.step()
        optimizer.zero_grad()

    return DistributedDataParallel(module), torch.Tensor.backward, step


def by_hand(module, optimizer):
    def step():
        for p in module.parameters():
            dist.all_reduce(p.grad)
            p.grad /= dist.get_world_size()
        optimizer.step()
        optimizer.zero_grad()

    return module, torch.Tensor.backward, step


def with_offloading(module, optimizer):
    engine, _, step = in_zero_2(module, optimizer, offload_optimizer={"device": "cpu"})

    def backward(loss):
        if "_seqsync" in vars(module):  # or older versions would drop the earlier turns
            assert engine.optimizer.gradient_accumulation_steps > 1
        engine.backward(loss)

    return engine, backward, step


@pytest.mark.oldest
def test_ddp_and_averaging_by_hand(launch):
    launch(compare_turns, [(in_ddp, {"transport": "device"}), (by_hand, {})])


@pytest.mark.prerelease
def test_groups(launch):
    launch(compare_turns, [(in_ddp, {"cp_size": 2}), (by_hand, {"cp_size": 1})], workers=4)


@pytest.mark.thorough
@pytest.mark.xdist_group("frameworks")
def test_deepspeed(launch, with_deepspeed):
    launch(compare_turns, [(in_zero_2, {}), (with_offloading, {})])


def _mistakes():
    torch.manual_seed(0)
    model = Denoiser()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    own = torch.randn(1, 20, 4) + dist.get_rank()

    def loop(body, batch=own):
        for clip in seqsync.torch.turns(model, batch):
            body(model(clip))

    with pytest.raises(
        seqsync.UnsupportedError, match="SGD steps at .*test_turns.py.*after the loop"
    ):
        loop(lambda y: (y.sum().backward(), optimizer.step()))
    with pytest.raises(seqsync.UnsupportedError, match="cleared or changed"):
        loop(lambda y: (optimizer.zero_grad(), y.sum().backward()))
    with pytest.raises(seqsync.UnsupportedError, match="must start from a scalar loss"):
        loop(lambda y: y.backward(torch.ones_like(y)))
    with pytest.raises(seqsync.UnsupportedError, match="batch is the result of a trained"):
        loop(print, own * model.head.bias)
    with pytest.raises(seqsync.UnsupportedError, match="the batch cannot be copied"):
        loop(print, lambda: own)
    with pytest.raises(seqsync.Error, match="cannot be nested"):
        loop(lambda _: loop(print))
    with pytest.raises(seqsync.Error, match="keep that cp_size"):
        seqsync.torch.turns(model, own, cp_size=1)
    with pytest.raises(seqsync.Error, match="after parallelize"):
        seqsync.torch.turns(seqsync.torch.parallelize(Denoiser()), own)

    with pytest.raises(seqsync.UnsupportedError, match="SyncBatchNorm norm needs"):
        synced = nn.SyncBatchNorm.convert_sync_batchnorm(Denoiser(has_batch_norm=True))
        [synced(clip) for clip in seqsync.torch.turns(synced, own)]

    for clip in seqsync.torch.turns(model, own):
        model(clip).sum().backward()
        break
    with pytest.raises(seqsync.UnsupportedError, match="finish the loop"):
        optimizer.step()

    with pytest.raises(seqsync.Error, match="seqsync does not average gradients"):
        for _ in range(4):
            optimizer.zero_grad()
            loop(lambda y: y.square().mean().backward())
            optimizer.step()


@pytest.mark.oldest
def test_mistakes(launch):
    launch(_mistakes)


class Remembering(nn.Module):
    """As dynamic RoPE, it scales by the longest sequence so far."""

    def __init__(self):
        super().__init__()
        self.longest = 0
        self.tables = ()
        self.register_buffer("scale", torch.ones(()), persistent=False)

    def forward(self, x):
        if x.shape[1] > self.longest:
            self.longest = x.shape[1]
            self.scale = torch.tensor(30 / x.shape[1])
            self.tables = (torch.arange(x.shape[1])[:, None].cos(),)
        return x * self.scale + self.tables[0][: x.shape[1]]


class SavesSlope(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        with torch.enable_grad():
            leaf = x.detach().requires_grad_()
            y = leaf * leaf.sigmoid()
            y.sum().backward()
        ctx.save_for_backward(leaf.grad)
        return y.detach()

    @staticmethod
    def backward(ctx, grad):
        return grad * ctx.saved_tensors[0]


class Swish(nn.Module):
    def forward(self, x):
        return SavesSlope.apply(x)


def _layers_with_habits():
    def run(turns):
        torch.manual_seed(0)
        module = nn.Sequential(nn.Linear(4, 4), Remembering(), Swish(), nn.Linear(4, 4))
        model = DistributedDataParallel(module, broadcast_buffers=False)
        torch.manual_seed(dist.get_rank())
        for lengths in ((20, 60), (40, 30), (30, 70)):
            for x in turns(model, torch.randn(1, lengths[dist.get_rank()], 4)):
                model(x).square().mean().backward()
        return [p.grad for p in module.parameters()], module[1].longest

    torch.testing.assert_close(run(seqsync.torch.turns), run(without_turns))


def test_a_layer_may_keep_state_or_take_its_own_derivative(launch):
    launch(_layers_with_habits)


class Summing(nn.Module):
    def __init__(self, elements):
        super().__init__()
        self.register_buffer("total", torch.zeros(elements))

    def forward(self, x):
        self.total += x.shape[1]
        return x * self.total[0].item()


def _buffers_in_place():
    def run(turns, elements):
        torch.manual_seed(0)
        module = nn.Sequential(nn.Linear(4, 4), Summing(elements)).double()
        model = DistributedDataParallel(module, broadcast_buffers=False)
        total = module[1].total
        for _ in range(2):
            for x in turns(model, torch.ones(1, 20 + 10 * dist.get_rank(), 4).double()):
                model(model(x)).mean().backward()
        return [p.grad for p in module.parameters()], total

    torch.testing.assert_close(run(seqsync.torch.turns, 65536), run(without_turns, 65536))
    with pytest.raises(seqsync.Error, match="Summing changes its buffer total in place"):
        run(seqsync.torch.turns, 65537)


def test_writes_to_a_buffer_stay_with_the_owner_or_are_refused(launch):
    launch(_buffers_in_place)


def _with_collective():
    model = DistributedDataParallel(Denoiser(has_batch_norm=True))
    with pytest.warns(seqsync.SeqsyncWarning, match="gets the same batch") as caught:
        for x in seqsync.torch.turns(model, torch.randn(1, 20, 4)):
            loss = model(x).mean()
            dist.all_reduce(loss.detach().clone())
            loss.backward()
    (text,) = (str(x.message) for x in caught if x.category is seqsync.SeqsyncWarning)
    assert f"the all_reduce at {__file__}:" in text


def test_a_collective_inside_the_loop_gets_a_warning_with_its_line(launch):
    launch(_with_collective)


def _dropout():
    def count_warnings(model, batch):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for x in seqsync.torch.turns(model, batch):
                model(x)
        texts = [str(x.message) for x in caught if "like one with another seed" in str(x.message)]
        assert all(text.startswith(f"{type(model).__name__} has ") for text in texts)
        return len(texts)

    torch.manual_seed(0)
    clip = torch.randn(1, 20, 4)
    assert count_warnings(Denoiser(), clip) == 0
    assert count_warnings(tiny(attention_dropout=0.1), text(1, 40)["input_ids"]) == 1
    with mock.patch("seqsync.torch._sharded.rules.random.DRAWN_MAX", 10):
        assert count_warnings(Denoiser(), clip) == 1


def test_other_dropout_masks_draw_one_warning(launch):
    launch(_dropout)


@pytest.mark.parametrize("encoder_seconds, warns", [(0.4, True), (0.1, False)])
def test_a_slow_encoder_draws_one_warning(monkeypatch, encoder_seconds, warns):
    clock = [0.0]
    monkeypatch.setattr(timing.time, "perf_counter", lambda: clock[0])
    work = timing.RepeatedWork()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(30):
            work.begin_turn()
            clock[0] += encoder_seconds
            work.begin_first_call()
            clock[0] += 0.6
            work.end_backward(ranks=4)
    assert ["40% of the time" in str(each.message) for each in caught] == [True] * warns
