"""Frozen weights that helpers keep on their mock GPUs, and the ways to change them."""

import contextlib
import functools
import sys
from concurrent.futures import ThreadPoolExecutor

import common
import failures
import mock_gpu
import torch
from common import DEVICE, clip, gradients, note
from torch import nn
from torch.utils.checkpoint import checkpoint

WIDTH = 512  # A smaller weight is sent faster than it is hashed.
WEIGHT_BYTES = 4 * WIDTH * WIDTH


class Model(nn.Module):
    """Has two frozen weights of `WEIGHT_BYTES`."""

    def __init__(self, has_checkpoints=False):
        super().__init__()
        self.first = nn.Linear(8, WIDTH)
        blocks = (nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(2))
        self.blocks = nn.ModuleList(blocks).requires_grad_(False)
        self.has_checkpoints = has_checkpoints
        self.to(DEVICE)

    @property
    def weight(self):
        return self.blocks[1][0].weight

    def forward(self, x):
        x = self.first(x)
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False) if self.has_checkpoints else block(x)
        return x[..., :8]


@contextlib.contextmanager
def counting_weights():
    """Notes how many of the large weights are broadcast in the block."""
    with mock_gpu.tracing() as trace:
        yield
    calls = [x for launch in trace.launches for x in launch.calls]
    note("sent", sum(x.kind == "broadcast" and x.bytes == WEIGHT_BYTES for x in calls))


def steps(model, *changes, before_backward=lambda: None):
    """Trains once, and again after each change."""
    results = {}
    for index, change in enumerate([lambda: None, *changes]):
        model.zero_grad()
        change()
        with counting_weights():
            y = model(clip())
            before_backward()
            y.square().mean().backward()
        results |= {f"{name} {index}": x for name, x in (gradients(model) | {"y": y}).items()}
    return results


def unchanged():
    return steps(Model(has_checkpoints=True), lambda: None, lambda: None)


def trained():
    """The script notes the weights whose broadcasts need not wait for the latest product."""
    model = Model(has_checkpoints=True).requires_grad_()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    results = {}
    for step in range(3):
        with mock_gpu.tracing() as trace:
            model(clip()).square().mean().backward()
        results |= {f"{name} {step}": x for name, x in gradients(model).items()}
        optimizer.step()
        optimizer.zero_grad()
        note("overlapped", overlapped_weights(trace))
    return results


def overlapped_weights(trace):
    count = 0
    product = None
    for launch in trace.launches:
        if launch.name.endswith("addmm"):
            product = launch
        elif product and any(x.bytes == WEIGHT_BYTES for x in launch.calls):
            count += launch.clock[product.stream] < product.clock[product.stream]
    return count


def run_on(pool, function):
    pool.submit(function).result()


def swapped_by_a_thread():
    """Two trained blocks take turns in one storage, which another thread fills."""
    model = Model().requires_grad_()
    on_host = [block[0].weight.detach().cpu() for block in model.blocks]
    storage = model.weight.data
    results = {}
    with ThreadPoolExecutor(1) as pool:
        for block, values in zip(model.blocks, on_host, strict=True):
            block[0].weight.data = storage
            fill = functools.partial(storage.copy_, values)
            block.register_forward_pre_hook(lambda *_, f=fill: run_on(pool, f))
        for step in range(3):
            results[str(step)] = model(clip())
    return results


def take_helpers_room():
    if copies := sys.modules.get("seqsync.torch._single.copies"):
        copies.Kept.room = 0


def table():
    """A helper without room for the table gets only its rows."""
    model = Model(has_checkpoints=True)
    model.register_forward_pre_hook(lambda *_: take_helpers_room())
    x = torch.randn(1, WIDTH + 9, 8).to(DEVICE)  # A smaller table is sent whole.
    angles = torch.randn(1, x.shape[1], 2 * WIDTH).to(DEVICE)
    model.blocks[1][0].register_forward_hook(lambda _, __, y: y * angles[..., ::2])
    with mock_gpu.tracing() as trace:
        y = model(x)
        y.square().mean().backward()
    calls = [x for launch in trace.launches for x in launch.calls]
    note("whole tables", sum(x.bytes == angles.nbytes // 2 for x in calls))
    return gradients(model) | {"y": y}


def edited():
    model = Model()

    def swap_rows():
        model.weight.data[[3, 70]] = model.weight.data[[70, 3]]

    def replace():
        model.weight.data = model.weight.data.flip(0)

    def change_one():
        model.weight.data[5, 77] += 0.05

    return steps(model, change_one, swap_rows, replace, lambda: model.weight.neg_(), lambda: None)


def edited_between_passes():
    model = Model()
    return steps(model, lambda: None, before_backward=lambda: model.weight.data.mul_(1.5))


def edited_before_recomputation():
    model = Model(has_checkpoints=True)
    return steps(model, lambda: None, before_backward=lambda: model.weight.data.mul_(1.5))


def edited_in_call():
    """A hook merges an adapter into the weight just before its use."""
    model = Model()

    def merge(*_):
        model.weight.data.mul_(1.2)

    return steps(model, lambda: model.blocks[1].register_forward_pre_hook(merge), lambda: None)


@torch.no_grad()
def offloaded():
    """The blocks rest on the host, where the script edits one."""
    model = Model()

    def move(device):
        return lambda block, *_: block.to(device) and None

    for block in model.blocks.cpu():
        block.register_forward_pre_hook(move(DEVICE))
        block.register_forward_hook(move("cpu"))
    first = model(clip())
    model.weight.data[:, 64:96] = 0
    return {"first": first, "second": model(clip())}


def lost_helper():
    """It dies in a backward pass, and the new ones have no weight."""
    model = Model()

    def lose():
        with model.blocks[1].register_full_backward_hook(lambda *_: failures.kill_a_helper()):
            loss = model(clip()).sum()
            with common.noting_error():
                loss.backward()
        model.zero_grad()

    return steps(model, lose)


@torch.no_grad()
def edited_by_a_thread():
    """No operator of the call shows this write, so the call must refuse to return."""
    model = Model()
    model(clip())
    with ThreadPoolExecutor(1) as pool:

        def edit(*_):
            pool.submit(model.weight.data.mul_, 2).result()

        with model.blocks[1].register_forward_pre_hook(edit), common.noting_error():
            model(clip())
    return {}


if __name__ == "__main__":
    common.main(globals())
