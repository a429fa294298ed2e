"""Loops in which a helper dies, or a signal comes. The plain run has no helper to lose."""

import contextlib
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import common
import torch
from common import SCRIPT, Block, Denoiser, train

MOMENT = {"now": ""}


def helpers():
    tasks = Path("/proc/self/task").iterdir()
    children = [int(x) for task in tasks for x in (task / "children").read_text().split()]
    return [x for x in children if b"single.serve" in Path(f"/proc/{x}/cmdline").read_bytes()]


def kill_a_helper():
    for pid in helpers()[:1]:
        os.kill(pid, signal.SIGKILL)


def die_at(moment):
    if MOMENT["now"] == moment and os.getpid() != SCRIPT:
        os.kill(os.getpid(), signal.SIGKILL)


class Mortal(Block):
    def forward(self, x):
        die_at("backward" if torch._C._current_graph_task_id() >= 0 else "forward")
        if MOMENT["now"] == "interrupt" and os.getpid() == SCRIPT:
            os.kill(SCRIPT, signal.SIGINT)
        return super().forward(x)


def dying_at(moment):
    """It happens in the second clip of an update, when there are gradients already."""
    return train(Denoiser(Mortal), lambda step: MOMENT.update(now=moment * (step == 1)))


def at_start():
    model = Denoiser()
    kill_a_helper()
    return train(model)


def while_job_forms():
    from seqsync.torch._split.helpers import turn

    open_job = turn.open_job
    turn.open_job = lambda *args: (kill_a_helper(), open_job(*args))
    return train(Denoiser())


def between_calls():
    return train(Denoiser(), lambda step: step == 1 and kill_a_helper())


def in_forward():
    return dying_at("forward")


def before_backward():
    model = Denoiser()

    def call(x):
        output = model(x)
        if model.calls == 2:
            kill_a_helper()
        return output

    return train(model, call=call)


def in_backward():
    return dying_at("backward")


class Swapper:
    """Has one of two blocks on the GPU, and swaps them after each use."""

    def __init__(self, blocks):
        self.pool = ThreadPoolExecutor(1)
        self.blocks = blocks.requires_grad_(False)
        blocks[1].cpu()
        for position, block in enumerate(blocks):
            block.register_forward_hook(lambda *_, position=position: self.swap(position))

    def swap(self, used):
        for position, block in enumerate(self.blocks):
            for p in block.parameters():
                p.data = p.data.to("cpu" if position == used else common.DEVICE)


def among_swapped_blocks():
    model = Denoiser(Mortal)
    model.blocks[0].__class__ = Block
    model.swapper = Swapper(model.blocks)
    outputs = []
    for moment in "", "forward", "":
        MOMENT["now"] = moment
        with torch.no_grad():
            outputs.append(model(common.clip()))
    return {"outputs": torch.cat(outputs)}


def interrupted():
    """As in a notebook, the script goes on after Ctrl-C."""
    model = Denoiser(Mortal, depth=1)
    MOMENT["now"] = "interrupt"
    try:
        with torch.no_grad():
            model(common.clip())
    except KeyboardInterrupt:
        print("interrupted")
    MOMENT["now"] = ""
    model.calls = 0
    return train(model)


def interrupted_in_copy():
    from seqsync.torch._split.helpers import copies

    dump = copies.dump

    def interrupt_first(*args):
        copies.dump = dump
        os.kill(os.getpid(), signal.SIGINT)
        return dump(*args)

    copies.dump = interrupt_first
    with contextlib.suppress(KeyboardInterrupt), torch.no_grad():
        Denoiser()(common.clip())
    return train(Denoiser())


def waiting():
    model = Denoiser()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    train(model, lambda step: step == 1 and optimizer.step())
    print("trained", flush=True)
    sys.exit(int(sys.stdin.readline()))


if __name__ == "__main__":
    common.main(globals())
