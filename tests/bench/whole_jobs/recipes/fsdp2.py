"""A loop trains all of Qwen3-8B in bf16 under FSDP2, with its own loss. The length is in tokens."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard

from whole_jobs.recipes import common, language


def loss_of_next_batch(model, tokens):
    ids = language.document(tokens)[None].cuda()
    logits = model(input_ids=ids, attention_mask=torch.ones_like(ids)).logits
    return F.cross_entropy(logits[:, :-1].flatten(0, 1).float(), ids[:, 1:].flatten())


def main():
    options = common.start(__doc__, common.SHARDED_STEPS)
    dist.init_process_group("nccl", device_id=common.device())
    model = language.qwen(options.layers)
    model.gradient_checkpointing_enable()
    for module in (*model.model.layers, model):
        fully_shard(module)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    torch.manual_seed(common.rank())
    torch.cuda.empty_cache()
    common.log.watch(model)
    common.log.end_phase("load")

    for step, length in enumerate(common.own_lengths(options)):
        loss_of_next_batch(model, length).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        common.log.end_phase(f"step {step + 1}")
        if (step + 1) % common.validation_steps(options) == 0:
            model.eval()
            with torch.no_grad():
                dist.all_reduce(loss_of_next_batch(model, common.own_lengths(options, True)[step]))
            model.train()
            common.log.end_phase("validate")

    # The weights are gathered, but not written.
    get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    common.log.end_phase("save")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
