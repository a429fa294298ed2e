"""Fine-tunes a language model with DDP, once for each seed. It knows nothing of seqsync.

The text is the reference that Python ships. A seed chooses the batches. Rank 0
writes the held-out loss of the pretrained model, and that after each run.
"""

import json
import sys
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, AutoTokenizer

STEPS = 200
LEARNING_RATE = 1e-4
HELD_OUT_SAMPLES = 16


def samples_of(model, tokens):
    """Returns this rank's samples for training, and its held-out ones from the text's last part."""
    # Some topics contain others, so each paragraph counts only once.
    paragraphs = dict.fromkeys(x for name in sorted(topics) for x in topics[name].split("\n\n"))
    text = "\n\n".join(paragraphs)
    ids = torch.tensor(AutoTokenizer.from_pretrained(model)(text, verbose=False).input_ids)
    samples = ids.unfold(0, tokens, tokens)[:, None]
    training, rest = samples.tensor_split([len(samples) * 4 // 5])
    held_out = rest[:: len(rest) // HELD_OUT_SAMPLES][:HELD_OUT_SAMPLES]
    own = slice(dist.get_rank(), None, dist.get_world_size())
    return training[own], held_out[own]


def loss_of(model, ids):
    return model(input_ids=ids, labels=ids, use_cache=False).loss


@torch.no_grad()
def held_out_loss(model, samples):
    model.eval()
    total = sum(loss_of(model, ids) for ids in samples)
    dist.all_reduce(total)
    return float(total) / HELD_OUT_SAMPLES


def pretrained(name):
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def fine_tuned(name, samples, seed):
    model = DistributedDataParallel(pretrained(name).train(), gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, STEPS)
    torch.manual_seed(seed * dist.get_world_size() + dist.get_rank())
    for ids in samples[torch.randperm(len(samples))[:STEPS]]:
        loss_of(model, ids).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    return model


def main(path, name, tokens, *seeds):
    dist.init_process_group("gloo")
    training, held_out = samples_of(name, int(tokens))
    after = [held_out_loss(fine_tuned(name, training, int(seed)), held_out) for seed in seeds]
    before = held_out_loss(pretrained(name), held_out)
    if dist.get_rank() == 0:
        Path(path).write_text(json.dumps({"before": before, "after": after}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
