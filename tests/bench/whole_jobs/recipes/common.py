"""The recipes' options, and the log to which they report their phases."""

import argparse
import contextlib
import os
import random

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

STEPS = 2  # the first one creates the optimizer's state
SHARDED_STEPS = 3  # with sharded weights, the second still differs from later ones
VALIDATION_STEPS = 10  # between two validations
LENGTH_RANGE = 16  # the longest drawn length over the shortest


class Log:
    """Prints the peak of each phase. The benchmark puts its own log in place of this one."""

    def watch(self, model):
        """Receives the model that will be trained."""

    def end_phase(self, name):
        print(f"rank {rank()}, {name}: {torch.cuda.max_memory_allocated() / 2**30:.2f} GiB")
        torch.cuda.reset_peak_memory_stats()


log = Log()


def rank():
    return int(os.environ["RANK"])


def ranks():
    return int(os.environ["WORLD_SIZE"])


def device():
    return torch.device("cuda", int(os.environ["LOCAL_RANK"]))


def lengths(options, count, validates=False):
    """Returns the lengths of so many samples. Drawn ones are uniform in their logarithm."""
    if options.seed is None:
        return [options.length] * count
    draws = random.Random(f"{options.seed} {validates}")
    return [round(options.length / LENGTH_RANGE ** draws.random()) for _ in range(count)]


def own_lengths(options, validates=False):
    """Returns this rank's length for each step."""
    return lengths(options, ranks() * options.steps, validates)[rank() :: ranks()]


def validation_steps(options):
    return min(options.steps, VALIDATION_STEPS)


def start(description, steps=STEPS, **defaults):
    """Selects the GPU and returns the options. Each keyword adds one."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--length", type=int, required=True)
    parser.add_argument("--layers", type=int, required=True)
    parser.add_argument("--steps", type=int, default=steps)
    parser.add_argument("--seed", type=int, help="draw the lengths, up to --length")
    for name, value in defaults.items():
        parser.add_argument(f"--{name}", type=type(value), default=value)
    torch.cuda.set_device(device())
    torch.manual_seed(0)
    return parser.parse_args()


@contextlib.contextmanager
def on_gpu(dtype=torch.bfloat16):
    """Creates tensors on the GPU, in place of `from_pretrained(dtype=...).to(device)`."""
    torch.set_default_dtype(dtype)
    try:
        with device():
            yield
    finally:
        torch.set_default_dtype(torch.float32)


def trainable(model):
    return [weight for weight in model.parameters() if weight.requires_grad]


def train_under_ddp(description, make_model, loss_of_next_batch):
    """Trains all weights in float32 with AdamW, validates and saves."""
    options = start(description)
    dist.init_process_group("nccl", device_id=device())
    with on_gpu(torch.float32):
        module = make_model(options.layers)
    model = DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
    torch.manual_seed(rank())
    log.watch(module)
    log.end_phase("load")

    for step, length in enumerate(own_lengths(options)):
        loss_of_next_batch(model, length).backward()
        optimizer.step()
        optimizer.zero_grad()
        log.end_phase(f"step {step + 1}")
        if (step + 1) % validation_steps(options) == 0:
            model.eval()
            with torch.no_grad():
                dist.all_reduce(loss_of_next_batch(model, own_lengths(options, True)[step]))
            model.train()
            log.end_phase("validate")

    if rank() == 0:
        torch.save(module.state_dict(), "last.pt")
    log.end_phase("save")
    dist.destroy_process_group()
