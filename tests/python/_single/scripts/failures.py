"""Loops in which a helper dies or hangs, or a signal comes. The plain run has no helper to lose."""

import os
import select
import signal
import sys
import threading

import common
import torch
from common import Denoiser, clip, gradients, noting_error, train


def kill_a_helper():
    for pid in common.helpers()[:1]:
        with open(os.pidfd_open(pid)) as ended:
            os.kill(pid, signal.SIGKILL)
            select.select([ended], [], [])


def stop_a_helper():
    for pid in common.helpers()[:1]:
        os.kill(pid, signal.SIGSTOP)


def step(model, x, before_backward=lambda: None):
    model.zero_grad()
    y = model(x)
    before_backward()
    y.square().mean().backward()
    return gradients(model) | {"y": y}


def with_event(moment, event):
    """The event comes in or before the second step. The results are those of the third."""
    model = Denoiser()
    x = clip()
    step(model, x)
    events = [event]

    def happen(*_):
        while events:
            events.pop()()

    if moment == "between calls":
        happen()
    elif moment == "in forward":
        model.blocks[1].register_forward_pre_hook(happen)
    elif moment == "in backward":
        model.blocks[1].out.weight.register_hook(happen)
    with noting_error():
        step(model, x, happen if moment == "before backward" else lambda: None)
    return step(model, x)


def dies_at_start():
    model = Denoiser()
    kill_a_helper()
    return step(model, clip())


def dies_between_calls():
    return with_event("between calls", kill_a_helper)


def dies_in_forward():
    return with_event("in forward", kill_a_helper)


def dies_before_backward():
    return with_event("before backward", kill_a_helper)


def dies_in_backward():
    return with_event("in backward", kill_a_helper)


@torch.no_grad()
def dies_with_kept_tensor():
    """The script has kept a sharded tensor, of which a part is then gone."""
    model = Denoiser()
    kept = []
    model.blocks[0].register_forward_hook(lambda _module, _inputs, y: kept.append(y))
    model(clip())
    kill_a_helper()
    y = model(clip())
    with noting_error():
        kept[0].sum().item()
    return {"y": y, "kept": kept[1]}


def cannot_restart():
    """No later case has helpers."""

    def break_python():
        os.environ["PYTHONHOME"] = os.getcwd()
        kill_a_helper()

    return with_event("between calls", break_python)


def hangs_between_calls():
    return with_event("between calls", stop_a_helper)


def hangs_in_forward():
    return with_event("in forward", stop_a_helper)


def hangs_in_backward():
    return with_event("in backward", stop_a_helper)


def interrupted():
    """As in a notebook, the script goes on after Ctrl-C."""
    return with_event("in forward", lambda: signal.raise_signal(signal.SIGINT))


def preempted_in_hang(moment="in forward"):
    """The handler must run long before the step timeout."""

    def on_signal(*_):
        raise RuntimeError("preempted")

    def hang():
        if common.helpers():
            stop_a_helper()
            threading.Timer(1, os.kill, [os.getpid(), signal.SIGTERM]).start()

    signal.signal(signal.SIGTERM, on_signal)
    return with_event(moment, hang)


def preempted_in_backward():
    return preempted_in_hang("in backward")


def handler_returns():
    """It sets a flag, and the call goes on."""
    flags = []
    signal.signal(signal.SIGUSR1, lambda *_: flags.append(None))
    results = with_event("in backward", lambda: signal.raise_signal(signal.SIGUSR1))
    return results | {"flags": torch.tensor(len(flags))}


def waiting():
    model = Denoiser()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    train(model, lambda step: step == 1 and optimizer.step())
    print("trained", flush=True)
    sys.exit(int(sys.stdin.readline()))


if __name__ == "__main__":
    common.main(globals())
