"""The last script of docs/parallelize/tutorial.md: packed documents, groups of 2 ranks, FSDP2.

torchrun --nproc-per-node 4 tutorial.py
"""

# A list is a valid data set, but the annotations of PyTorch allow only a Dataset.
# mypy: disable-error-code="arg-type, var-annotated"

import os

import torch
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler
from transformers import LlamaConfig, LlamaForCausalLM

import seqsync.torch

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0)))
    torch.cuda.set_device(device)


def document(count: int) -> torch.Tensor:
    """The text "0 1 2 ...", with one token for each character."""
    text = " ".join(str(number) for number in range(count))
    return torch.tensor(list(text.encode()), device=device)


def collate(documents: list[torch.Tensor]) -> dict[str, torch.Tensor]:
    ids = torch.cat(documents).unsqueeze(0)
    positions = torch.cat([torch.arange(len(d), device=device) for d in documents]).unsqueeze(0)
    return dict(input_ids=ids, position_ids=positions, labels=ids.masked_fill(positions == 0, -100))


torch.manual_seed(0)
sizes = dict(vocab_size=128, hidden_size=64, intermediate_size=128, num_attention_heads=4)
model = LlamaForCausalLM(LlamaConfig(num_hidden_layers=2, use_cache=False, **sizes)).to(device)

# Checkpoint the layers, and shard the weights before the optimizer sees them.
torch.distributed.init_process_group("nccl" if device.type == "cuda" else "gloo")
model = seqsync.torch.parallelize(model, cp_size=2)
model.gradient_checkpointing_enable()
for layer in model.model.layers:
    fully_shard(layer)
fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

dataset = [document(count) for count in range(100, 220, 10)]
groups = seqsync.torch.data_parallel_size(model)
group = seqsync.torch.data_parallel_rank(model)
sampler = DistributedSampler(dataset, groups, group, shuffle=False)
loader = DataLoader(dataset, batch_size=2, sampler=sampler, collate_fn=collate)
for step, batch in enumerate(loader):
    loss = model(**batch).loss
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if seqsync.torch.rank() == 0:
        print(f"step {step}: loss {loss.item():.4f}")

model.eval()
ids = document(300).unsqueeze(0)
with torch.no_grad():
    logits = model(ids).logits
accuracy = (logits[:, :-1].argmax(-1) == ids[:, 1:]).float().mean()

# All ranks take part in gathering the weights for rank 0.
options = StateDictOptions(full_state_dict=True, cpu_offload=True)
weights = get_model_state_dict(model, options=options)
if seqsync.torch.rank() == 0:
    print(f"accuracy {accuracy.item():.2f}")
    torch.save(weights, "model.pt")
torch.distributed.destroy_process_group()
