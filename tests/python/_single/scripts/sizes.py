"""Models of a real width, for mock GPUs without values."""

import common
import failures
import mock_gpu
import torch
from common import Denoiser


def step(model, tokens):
    model(torch.zeros(1, tokens, 8, device="cuda", dtype=torch.bfloat16)).float().mean().backward()


def wide():
    return Denoiser(width=1024, depth=4).bfloat16()


def peak():
    return {"peak": torch.tensor(torch.cuda.max_memory_allocated())}


def short_and_long():
    model = wide()
    for tokens in 2000, 2000, 200_000, 200_000, 2000:
        step(model, tokens)
    return peak()


def long():
    step(wide(), 200_000)
    return peak()


def long_without_helper():
    model = wide()
    step(model, 200_000)
    failures.kill_a_helper()
    try:
        step(model, 200_000)
    except torch.cuda.OutOfMemoryError as error:
        print(error, *getattr(error, "__notes__", ()))
    return peak()


def accumulation():
    model = Denoiser(width=4096, depth=4).bfloat16()
    step(model, 100_000)
    with mock_gpu.counting() as seen:
        step(model, 100_000)
    nbytes = sum(p.grad.nbytes for p in model.parameters())
    return {"to host": torch.tensor(seen["d2h"]), "gradients": torch.tensor(nbytes)}


class WithFrozenHead(Denoiser):
    def __init__(self):
        super().__init__(width=1024)
        self.last = torch.nn.Identity()
        self.head = torch.nn.Linear(1024, 65536, bias=False, device="cuda").requires_grad_(False)

    def forward(self, x):
        return [self.head(rows) for rows in super().forward(x).split(128, 1)]


def head_in_chunks():
    """As in litgpt, a whole call saves a cast of the head for each chunk."""
    model = WithFrozenHead()
    for tokens in 2048, 2048:
        with torch.autocast("cuda", torch.bfloat16):
            chunks = model(torch.zeros(1, tokens, 8, device="cuda"))
        labels = torch.zeros(128, dtype=torch.long, device="cuda")
        sum(torch.nn.functional.cross_entropy(x[0].float(), labels) for x in chunks).backward()
        del chunks
    return peak()


if __name__ == "__main__":
    common.main(globals())
