"""Models of a real width, for mock GPUs without values."""

import gc
from pathlib import Path

import common
import mock_gpu
import torch
from common import Denoiser, note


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


def attempt(model, tokens):
    try:
        step(model, tokens)
    except torch.cuda.OutOfMemoryError as error:
        note("error", str(error))


def long():
    model = wide()
    for _ in range(2):
        attempt(model, 200_000)
    return peak()


def note_gpus():
    def gpu_of(pid):
        variables = Path(f"/proc/{pid}/environ").read_text().split("\0")
        return dict(x.partition("=")[::2] for x in variables)["CUDA_VISIBLE_DEVICES"]

    note("gpus", sorted(map(gpu_of, common.helpers())))


def short():
    step(wide(), 2000)
    note_gpus()
    return {}


def too_long(tokens):
    model = wide()
    attempt(model, tokens)
    step(model, 2000)
    note_gpus()
    return {}


def too_long_for_a_helper():
    return too_long(400_000)


def with_one_gib_left(tokens):
    torch.cuda.empty_cache()
    filling = torch.empty(
        torch.cuda.mem_get_info()[0] - (1 << 30), dtype=torch.uint8, device="cuda"
    )
    results = too_long(tokens)
    del filling
    return results


def too_long_for_the_script():
    """It has filled most of its own GPU, on which an earlier model keeps NCCL open."""
    earlier = wide()
    step(earlier, 2000)
    return with_one_gib_left(100_000)


def no_room_for_nccl():
    """It has taken the memory that seqsync has given back."""
    gc.collect()
    return with_one_gib_left(2000)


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
