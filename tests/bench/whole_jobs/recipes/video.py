"""The loop that trains a LoRA on a video model under accelerate."""

import torch
from accelerate import Accelerator
from peft import LoraConfig, get_peft_model_state_dict

from whole_jobs.recipes import common

HEIGHT, WIDTH = 720, 1280


def cached_latents(frames):
    with common.on_gpu():
        return torch.randn(1, 16, frames, HEIGHT // 8, WIDTH // 8)


def train(options, model, loss_of_next_batch):
    accelerator = Accelerator(mixed_precision="bf16")
    model.requires_grad_(False).enable_gradient_checkpointing()
    model.add_adapter(LoraConfig(r=8, target_modules=["to_q", "to_k", "to_v", "to_out.0"]))
    common.log.watch(model)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(common.trainable(model), 1e-4))
    torch.manual_seed(common.rank())
    common.log.end_phase("load")

    for step, length in enumerate(common.own_lengths(options)):
        accelerator.backward(loss_of_next_batch(model, length))
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        common.log.end_phase(f"step {step + 1}")
        if (step + 1) % common.validation_steps(options) == 0:
            model.eval()
            with torch.no_grad():
                accelerator.gather(
                    loss_of_next_batch(model, common.own_lengths(options, True)[step])
                )
            model.train()
            common.log.end_phase("validate")

    accelerator.save(get_peft_model_state_dict(accelerator.unwrap_model(model)), "lora.pt")
    common.log.end_phase("save")
    accelerator.end_training()
