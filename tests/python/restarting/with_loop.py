from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from task import dataset, model, wrap
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.utils.data import DataLoader, DistributedSampler

import seqsync.torch

torch.distributed.init_process_group("gloo")  # "nccl" on GPUs
model = seqsync.torch.parallelize(model, cp_size=2)
groups = seqsync.torch.data_parallel_size(model)
group = seqsync.torch.data_parallel_rank(model)
model = wrap(model)  # fully_shard, DistributedDataParallel or nothing
optimizer = torch.optim.AdamW(model.parameters())
sampler = DistributedSampler(dataset, groups, group)
loader = DataLoader(dataset, sampler=sampler)


def current_state():
    weights, moments = get_state_dict(model, optimizer)
    return {"model_state_dict": weights, "optim_state_dict": moments}


# dcp.save writes .metadata last, so a folder without it is incomplete.
done = max((int(path.parent.name) for path in Path("out").glob("*/.metadata")), default=0)
if done:
    state = current_state()
    dcp.load(state, checkpoint_id=f"out/{done}")
    set_state_dict(model, optimizer, **state)
    print(f"resuming after step {done}")

for epoch in range(done // len(loader), 3):
    sampler.set_epoch(epoch)
    for step, batch in enumerate(loader, start=epoch * len(loader) + 1):
        if step <= done:
            continue
        torch.manual_seed(step * groups + group)  # for the same dropout after a restart
        model(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 5 == 0:
            dcp.save(current_state(), checkpoint_id=f"out/{step}")
