"""After parallelize, a value of one rank's own process gives one process's result or an error."""

import copy
import os

import pytest
import torch
import torch.distributed as dist
from support.parity import assert_close
from torch import nn
from torch.utils.checkpoint import checkpoint

import seqsync.torch

pytestmark = pytest.mark.oldest

WIDTH = 16


class Net(nn.Module):
    """Passes the output of each layer through `between`, and its loss through `last`."""

    def __init__(self, between=lambda net, x: x, last=lambda net, loss: loss):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))
        self.gain = nn.Parameter(torch.ones(WIDTH))
        self.between, self.last = between, last

    def forward(self, x):
        for layer in self.layers:
            x = self.between(self, layer(x).tanh())
        return self.last(self, x)


def batch():
    return torch.randn(1, 64, WIDTH, generator=torch.Generator().manual_seed(1))


def own_gain():
    return float(os.environ["GAIN"])


def set_gains(differ):
    os.environ["GAIN"] = str(1 + differ * seqsync.torch.rank())


def gradients(model):
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])


class OwnForward(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x * own_gain())
    backward = staticmethod(lambda ctx, grad: grad)


class OwnBackward(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x.clone())
    backward = staticmethod(lambda ctx, grad: grad * own_gain())


def with_hook(x):
    x.register_hook(lambda grad: grad * own_gain())
    return x


def with_own_noise(net, x):
    noise = torch.Generator().manual_seed(int(own_gain()))
    return x * torch.rand(WIDTH, generator=noise)


def with_a_factor_of_rank_0(net, x):
    return 2 * x if seqsync.torch.rank() == 0 else x


IN_FORWARD = {
    "mul at": with_own_noise,
    "(addmm|linear|tanh) at": lambda net, x: OwnForward.apply(x),
}
IN_BACKWARD = {
    "mul at": lambda net, x: checkpoint(lambda x: (x * own_gain()).sin(), x, use_reentrant=False),
    "the result of a hook at .*own_values": lambda net, x: with_hook(x),
    "a gradient's hook": lambda net, x: x * with_hook(net.gain.exp()),
    "the backward method of OwnBackward": lambda net, x: OwnBackward.apply(x),
    "the backward method": lambda net, x: x * OwnBackward.apply(net.gain.exp()),
}


def differ_in_step_11(between, in_backward, message):
    model = seqsync.torch.parallelize(Net(between))
    for _ in range(10):
        set_gains(differ=False)
        model(batch()).mean().backward()
    with pytest.raises(seqsync.Error, match=f"the ranks give different values to {message}"):
        set_gains(differ=not in_backward)
        loss = model(batch()).mean()
        set_gains(differ=True)
        loss.backward()


def refuse_own_values():
    for table in IN_FORWARD, IN_BACKWARD:
        for message, between in table.items():
            differ_in_step_11(between, table is IN_BACKWARD, message)
    for between in with_own_noise, with_a_factor_of_rank_0:
        for is_enabled in False, True:
            model = seqsync.torch.parallelize(Net(between, logging_on_rank_0))
            with torch.set_grad_enabled(is_enabled):
                with pytest.raises(seqsync.Error, match="make that value equal on all ranks"):
                    model(batch())


def test_a_value_that_differs_is_refused_in_every_pass(ranks):
    ranks(refuse_own_values)


def writing_after_a_log(_layer, _args, y):
    if seqsync.torch.rank() == 0:
        y.std(1)
    y.mul_(1 + own_gain())


def replacing_after_a_log(_layer, _args, y):
    if seqsync.torch.rank() == 0:
        y.std(1)
    return y * (1 + own_gain())


def change_in_hooks_that_log():
    for hook in writing_after_a_log, replacing_after_a_log:
        plain, model = Net(), seqsync.torch.parallelize(Net())
        set_gains(differ=False)
        for each in plain, model:
            each.layers[0].register_forward_hook(hook)
            each(batch()).sum().backward()
        assert_close(gradients(model), gradients(plain))
        set_gains(differ=True)
        with pytest.raises(seqsync.Error, match="different values to the result of a hook"):
            model(batch())


def test_a_hook_that_logs_on_one_rank_may_make_the_same_change_on_all(ranks):
    ranks(change_in_hooks_that_log)


def refuse_on_gpus():
    """A training call is checked later, so that the host need not wait for the GPU."""

    def with_noise(net, x):
        return x * torch.full((WIDTH,), own_gain(), device="cuda")

    set_gains(differ=True)
    x = batch().cuda()
    for has_backward in True, False:
        model = seqsync.torch.parallelize(Net(with_noise).cuda())
        loss = model(x).sum()
        with pytest.raises(seqsync.Error, match="the ranks give different values to mul"):
            loss.backward() if has_backward else model(x)


def test_on_gpus_the_error_comes_with_the_backward_pass_or_the_next_call(gpus):
    gpus(refuse_on_gpus, synchronizes=False)


def logging_on_rank_0(net, x):
    loss = x.square().mean()
    if seqsync.torch.rank() == 0:
        net.log = f"{(100 * loss).float().item()} {x.dtype} {x.requires_grad}", loss.detach()
    return loss


def with_leftovers(net, x):
    leftovers = torch.full((3, WIDTH), float(seqsync.torch.rank()))
    del leftovers  # The next tensor of that size is likely to get this memory.
    return torch.cat([x, torch.empty(1, 3, WIDTH)], 1)[:, :-3]


def with_hook_of_rank_0(net, x):
    x.register_hook(lambda grad: print(grad.norm()) if seqsync.torch.rank() == 0 else None)
    return x


def with_mean(net, x):
    scale = x.detach().abs().max()[None] * torch.ones(1)
    if hasattr(net, "_seqsync"):
        dist.all_reduce(scale, dist.ReduceOp.MAX)
        dist.all_reduce(scale, group=net.alone[dist.get_rank()])
    return x / scale


def train_rightly():
    alone = [dist.new_group([rank]) for rank in range(2)]
    nets = Net(last=logging_on_rank_0), *map(Net, (with_leftovers, with_hook_of_rank_0, with_mean))
    for plain in nets:
        model = seqsync.torch.parallelize(copy.deepcopy(plain))
        model.alone = alone
        for each in plain, model:
            each(batch()).sum().backward()
        assert_close(gradients(model), gradients(plain))
    of_shards = Net(last=lambda net, x: seqsync.torch.local_part(x).mean())
    seqsync.torch.parallelize(of_shards)(batch()).backward()


def test_logs_of_one_rank_and_harmless_collectives_end_no_run(launch):
    launch(train_rightly)


def with_count(net, x):
    dist.all_reduce((x.detach() > 0).sum(1))
    return x


def with_plain_count(net, x):
    dist.all_reduce(torch.tensor(x.shape[1]))
    return x


def with_negatives(net, x):
    dist.all_gather_into_tensor(torch.empty(2, WIDTH), seqsync.torch.whole(x.detach().mean(1)))
    return x


def with_lengths(net, x):
    dist.all_gather_object([None, None], x.shape[1])
    return x


def refuse_sums():
    for between in with_count, with_plain_count, with_negatives, with_lengths:
        with pytest.raises(seqsync.Error, match="test_own_values.py:.* would count the batch once"):
            seqsync.torch.parallelize(Net(between))(batch())


def test_a_models_own_sum_is_refused(launch):
    launch(refuse_sums)


def with_scale(net, x):
    net.scale = net.gain.exp()
    return x * net.scale


def refuse_late_changes():
    for ask in lambda x: x.register_hook(print), torch.Tensor.retain_grad:
        model = seqsync.torch.parallelize(Net(with_scale))
        model(batch()).sum().backward()
        loss = model(batch()).sum()
        ask(model.scale)
        with pytest.raises(seqsync.Error, match="computed from parameters alone"):
            loss.backward()

    for writes_result in False, True:
        y = seqsync.torch.parallelize(Net())(x := batch())
        (y if writes_result else x).data.mul_(2)
        with pytest.raises(seqsync.Error, match="has changed through .data"):
            y.sum().backward()

    model = seqsync.torch.parallelize(Net())
    for _ in range(4):
        model(batch()).sum().backward()
    with pytest.raises(seqsync.Error, match="compute different losses"):
        (model(batch()).sum() * (1 + seqsync.torch.rank())).backward()


def test_late_hooks_unseen_writes_and_different_losses_are_refused(ranks):
    ranks(refuse_late_changes)
