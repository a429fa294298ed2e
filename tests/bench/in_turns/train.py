"""A plain accelerate script that trains a small Wan under FSDP2, and records what it took.

It does not mention seqsync. accelerate's FSDP plugin needs GPUs, so it shards the model itself.
"""

import argparse
import collections
import contextlib
import random
import time

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from diffusers import WanTransformer3DModel
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("result")
parser.add_argument("--frames", type=int, help="of every clip; by default half are images")
parser.add_argument("--first-frames", type=int, help="of the clips of the first step")
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--activations", action="store_true", help="count them, which takes time")
args = parser.parse_args()

accelerator = Accelerator(cpu=True)
set_seed(0)
sizes = dict(num_attention_heads=4, attention_head_dim=64, ffn_dim=1024, num_layers=2)
model = WanTransformer3DModel(in_channels=4, out_channels=4, text_dim=64, **sizes)
for module in (*model.blocks, model):
    fully_shard(module)


def draw_clip(number):
    """A latent frame has 256 tokens."""
    frames = args.frames or random.choice([1, random.randint(5, 21)])
    if args.first_frames and number < accelerator.num_processes:
        frames = args.first_frames
    return torch.randn(4, frames, 32, 32), torch.randn(32, 64)


clips = [draw_clip(i) for i in range(args.steps * accelerator.num_processes)]
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model = accelerator.prepare_model(model, device_placement=False, evaluation_mode=True)
optimizer, loader = accelerator.prepare(optimizer, torch.utils.data.DataLoader(clips))
set_seed(1, device_specific=True)


def loss_of(latents, text):
    noise, sigma = torch.randn_like(latents), torch.rand(1)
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


start, ends = whole_weights(), []
for batch in loader:
    with accelerator.accumulate(model):
        with counting_activations():
            loss = loss_of(*batch)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    if accelerator.sync_gradients:
        ends.append(time.perf_counter())

result = {"change": whole_weights() - start, "ends": ends}
result["activations"] = accelerator.gather(torch.tensor([Saved.peak])).max().item()
if accelerator.is_main_process:
    torch.save(result, args.result)
accelerator.wait_for_everyone()  # a rank that exits right after a gather may abort in Gloo
accelerator.end_training()
