"""How the stored jobs train. `store.py` runs this under the release, the tests under this package.

The stored files name this module and its classes.
"""

from pathlib import Path

import torch
import transformers
from torch import nn

import seqsync.torch
from seqsync.torch import Mask

FOLDER = Path(__file__).parent
STEPS = 3  # before a job is stored, and again after that
TOKENS = 32  # of every batch, on all ranks together
DECODER = {
    "vocab_size": 16,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "initializer_range": 0.3,  # so that attention is far from uniform
}


class MMDiTModel(nn.Module):
    """Has the name of Open-Sora's model, and so gets the plan that seqsync keeps for it."""

    def __init__(self):
        super().__init__()
        self.img_in, self.final_layer = nn.Linear(4, 8), nn.Linear(8, 4)

    def forward(self, img):
        return self.final_layer(self.img_in(img).tanh())


def masks():
    return [
        Mask.full(),
        Mask.causal(),
        Mask.window(5, 2),
        Mask.blocks(4, 3),
        Mask.frames(8),
        Mask.rectangles([(0, 9, 0, 9, "causal"), (9, TOKENS, 4, 20)]),
        Mask.shared_prompt(20, [5, 7]),
    ]


def sgd(model):
    """Unlike Adam, it shows a gradient of the wrong scale."""
    return torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)


def parameters(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def gradients(model):
    return torch.cat([p.grad.flatten() for p in model.parameters()])


def loss_of(job, batch):
    model = job["model"]
    if "context" in job:
        x, loss = batch["x"], 0
        for mask in job["masks"]:
            with job["context"].step(TOKENS, mask) as step:
                q, k, v = model(step.shard(x)).unflatten(1, (3, 2, 4)).unbind(1)
                loss = loss + step.mean(step.attention(q, k, v).square())
        return loss
    if isinstance(batch, list):  # one for each rank
        batch = batch[seqsync.torch.rank()]
    output = model(**batch)
    if "labels" in batch:
        return output.loss
    return getattr(output, "sample", output).square().mean()


def train(job, batches):
    """The loss of each step."""
    losses = []
    for batch in batches:
        loss = loss_of(job, batch)
        loss.backward()
        job["optimizer"].step()
        job["optimizer"].zero_grad()
        losses.append(loss.item())
    return losses


def elastic_job():
    """A model with a sliding-window layer, its optimizer, and the `Elastic` that keeps them."""
    config = transformers.Qwen2Config(
        **DECODER,
        use_sliding_window=True,
        sliding_window=6,
        layer_types=["sliding_attention", "full_attention"],
        attention_dropout=0.2,
    )
    model = seqsync.torch.parallelize(transformers.Qwen2ForCausalLM(config), min_ranks=2)
    optimizer = sgd(model)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    elastic = seqsync.torch.Elastic(model, optimizer=optimizer, scheduler=scheduler)
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler, "elastic": elastic}


def train_elastic(job, total):
    """The loss of each step that is left. Batches and dropout follow from the stored state."""

    def passes(_step):
        ids = torch.randint(DECODER["vocab_size"], (1, TOKENS))
        loss = job["model"](input_ids=ids, labels=ids).loss
        loss.backward()
        return loss.item()

    losses = []
    for _, loss in job["elastic"].steps(total, passes):
        job["optimizer"].step()
        job["scheduler"].step()
        losses.append(loss)
    return losses
