"""A plain accelerate script that trains a small Wan under FSDP2, in steps that job.py asks for.

It does not mention seqsync. accelerate's FSDP plugin needs GPUs, so it shards the model itself.
"""

import argparse
import collections
import contextlib
import time
from multiprocessing.connection import Client

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from diffusers import WanTransformer3DModel
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("address", help="of the socket from which the steps come")
parser.add_argument("--ulysses", action="store_true", help="split each clip with DeepSpeed")
parser.add_argument("--activations", action="store_true", help="count them, which takes time")
args = parser.parse_args()

accelerator = Accelerator(cpu=True)
set_seed(0)
sizes = dict(num_attention_heads=4, attention_head_dim=64, ffn_dim=1024, num_layers=2)
model = WanTransformer3DModel(in_channels=4, out_channels=4, text_dim=64, **sizes)
if args.ulysses:
    from in_turns import ulysses

    ulysses.apply(model)
for module in (*model.blocks, model):
    fully_shard(module)
optimizer = torch.optim.SGD(model.parameters())
model = accelerator.prepare_model(model, device_placement=False, evaluation_mode=True)
optimizer = accelerator.prepare(optimizer)


def draw_clip(frames):
    """Returns latents, noise, a noise level and a text. A latent frame has 256 tokens."""
    latents, noise = torch.randn(2, 1, 4, frames, 32, 32)
    return latents.clone(), noise.clone(), torch.rand(1), torch.randn(1, 32, 64)


def own_batches(frames, seed):
    """Returns this rank's clip, or with Ulysses its part of every rank's clip."""
    torch.manual_seed(seed)
    clips = [draw_clip(count) for count in frames]
    if not args.ulysses:
        return [clips[accelerator.process_index]]
    return [(ulysses.own_rows(x), ulysses.own_rows(noise), *rest) for x, noise, *rest in clips]


def loss_of(latents, noise, sigma, text):
    prediction = model(torch.lerp(latents, noise, sigma), 1000 * sigma, text).sample
    return torch.nn.functional.mse_loss(prediction, noise - latents)


class Saved:
    """A tensor that autograd has saved. `peak` is the most bytes that were saved at once."""

    users = collections.Counter()  # by the address and the size of a storage
    peak = 0

    def __init__(self, x):
        self.x = x.detach()
        is_weight = isinstance(x if x._base is None else x._base, torch.nn.Parameter)
        storage = x.untyped_storage()
        self.key = storage.data_ptr(), 0 if is_weight else storage.nbytes()
        Saved.users[self.key] += 1
        Saved.peak = max(Saved.peak, sum(nbytes for _, nbytes in +Saved.users))

    def __del__(self):
        self.users[self.key] -= 1


def counting_activations():
    if not args.activations:
        return contextlib.nullcontext()
    return torch.autograd.graph.saved_tensors_hooks(Saved, lambda saved: saved.x)


def whole_weights():
    return torch.cat([p.full_tensor().detach().flatten() for p in model.parameters()])


def timed_step(frames, seed, learning_rate):
    batches = own_batches(frames, seed)
    optimizer.param_groups[0]["lr"] = learning_rate
    begin = time.perf_counter()
    with accelerator.accumulate(model):
        for batch in batches:
            with counting_activations():
                loss = loss_of(*batch) / len(batches)
            accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    return time.perf_counter() - begin


start = whole_weights()
with Client(args.address) as driver:
    while request := driver.recv():
        driver.send(timed_step(*request))
    driver.send(((whole_weights() - start).numpy(), Saved.peak))
accelerator.wait_for_everyone()  # a rank that exits right after a gather may abort in Gloo
accelerator.end_training()
