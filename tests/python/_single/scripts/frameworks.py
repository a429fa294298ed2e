"""Scripts for one GPU that use Trainer, TRL, diffusers and quantized weights."""

import contextlib
import functools
import io

import common
import torch
from common import DEVICE, Denoiser, gradients, train
from torch import nn


def llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = dict(vocab_size=64, hidden_size=16, intermediate_size=32, num_attention_heads=4)
    return LlamaForCausalLM(LlamaConfig(num_hidden_layers=2, max_position_embeddings=2048, **sizes))


def documents():
    return [torch.randint(3, 64, (1030 + 11 * i,)).tolist() for i in range(4)]


OPTIONS = dict(
    per_device_train_batch_size=1,
    per_device_eval_batch_size=1,
    gradient_accumulation_steps=2,
    num_train_epochs=1,
    learning_rate=0.3,
    optim="sgd",
    logging_steps=1,
    eval_strategy="epoch",
    use_cpu=DEVICE == "cpu",
    bf16=False,
    report_to="none",
    disable_tqdm=True,
)


def results_of(trainer):
    with contextlib.redirect_stdout(io.StringIO()):  # Its lines have the speed.
        trainer.train()
    names = "loss", "grad_norm", "eval_loss", "mean_token_accuracy"
    history = [x[name] for x in trainer.state.log_history for name in names if name in x]
    return trainer.model.state_dict() | {"log": torch.tensor(history)}


def trainer():
    from peft import LoraConfig, get_peft_model
    from transformers import Trainer, TrainingArguments

    model = get_peft_model(llama(), LoraConfig(r=4, init_lora_weights=False))
    data = [dict(input_ids=x, labels=x) for x in documents()]
    arguments = TrainingArguments("trainer", **OPTIONS)
    return results_of(Trainer(model, arguments, train_dataset=data, eval_dataset=data[:1]))


def trl():
    import datasets
    import tokenizers
    import transformers
    from trl import SFTConfig, SFTTrainer

    words = tokenizers.models.WordLevel({str(i): i for i in range(64)}, "0")
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(words), pad_token="1", eos_token="2"
    )
    data = datasets.Dataset.from_dict({"input_ids": documents()})
    arguments = SFTConfig("trl", max_length=None, **OPTIONS)
    sets = dict(train_dataset=data, eval_dataset=data.select([0]))
    return results_of(SFTTrainer(llama(), arguments, processing_class=tokenizer, **sets))


def padded(use_reentrant=None, has_own_loss=False):
    model = llama().to(DEVICE).train()
    if use_reentrant is not None:
        model.gradient_checkpointing_enable({"use_reentrant": use_reentrant})
    ids = torch.randint(3, 64, (2, 1040)).to(DEVICE)
    mask = torch.arange(1040, device=DEVICE) < torch.tensor([[1040], [700]], device=DEVICE)
    labels = None if has_own_loss else ids.where(mask, -100)
    output = model(input_ids=ids, attention_mask=mask.long(), labels=labels)
    loss = output.loss
    if has_own_loss:
        loss = -(output.logits.log_softmax(-1).gather(-1, ids[..., None])[..., 0] * mask).mean()
    loss.backward()
    return gradients(model) | {"loss": loss, "logits": output.logits[:, :700]}


padded_checkpoints = functools.partial(padded, use_reentrant=False)
padded_reentrant = functools.partial(padded, use_reentrant=True)
padded_own_loss = functools.partial(padded, has_own_loss=True)


def generate():
    prompt = torch.tensor(documents()[:1], device=DEVICE)
    model = llama().to(DEVICE).eval()
    options = dict(do_sample=False, output_logits=True, return_dict_in_generate=True)
    output = model.generate(prompt, max_new_tokens=3, **options)
    assert type(output.sequences) is torch.Tensor
    return {"tokens": output.sequences, "logits": torch.cat(output.logits)}


def wan():
    import diffusers

    sizes = dict(in_channels=4, out_channels=4, text_dim=8, freq_dim=8, ffn_dim=16, num_layers=2)
    return diffusers.WanTransformer3DModel(
        num_attention_heads=4, attention_head_dim=12, patch_size=(1, 1, 1), **sizes
    )


def latents_and_text():
    return torch.randn(1, 4, 3, 18, 20).to(DEVICE), torch.randn(1, 5, 8).to(DEVICE)


def wan_lora():
    from peft import LoraConfig

    model = wan().to(DEVICE)
    model.enable_gradient_checkpointing()
    targets = ["to_q", "to_k", "to_v", "to_out.0"]
    model.add_adapter(LoraConfig(r=4, target_modules=targets, init_lora_weights=False))
    latents, text = latents_and_text()
    y = model(latents, torch.tensor([500], device=DEVICE), text).sample
    nn.functional.mse_loss(y, latents.flip(-1)).backward()
    return gradients(model) | {"y": y}


@torch.no_grad()
def with_step_cache(config, model=None):
    """Runs six denoising steps, of which the cache skips parts."""
    model = model or wan().to(DEVICE).eval()
    model.enable_cache(config)
    runs = []
    model.blocks[1].attn1.to_q.register_forward_hook(lambda *_: runs.append(None))
    latents, text = latents_and_text()
    for time in torch.linspace(900, 200, 6, device=DEVICE):
        model.time = time
        with model.cache_context("cond"):
            latents = latents - 0.02 * model(latents, time[None], text).sample
    assert len(runs) < 6
    return {"latents": latents, "runs": torch.tensor(len(runs))}


def first_block_cache():
    from diffusers.hooks import FirstBlockCacheConfig

    return with_step_cache(FirstBlockCacheConfig(threshold=0.3))


def mag_cache():
    from diffusers.hooks import MagCacheConfig

    options = dict(num_inference_steps=6, max_skip_steps=1, mag_ratios=[1.0] * 6)
    return with_step_cache(MagCacheConfig(**options))


def taylor_cache():
    from diffusers.hooks import TaylorSeerCacheConfig

    config = TaylorSeerCacheConfig(
        cache_interval=2,
        disable_cache_before_step=2,
        taylor_factors_dtype=torch.float32,
        cache_identifiers=[r"blocks\.\d+\.attn1"],
    )
    return with_step_cache(config)


def attention_cache():
    from diffusers.hooks import PyramidAttentionBroadcastConfig

    model = wan().to(DEVICE).eval()
    config = PyramidAttentionBroadcastConfig(
        spatial_attention_block_skip_range=2, current_timestep_callback=lambda: model.time
    )
    return with_step_cache(config, model)


@torch.no_grad()
def wan_encoder():
    vae = wan_pipeline().vae.to(DEVICE)
    return {"latents": vae.encode(torch.randn(1, 3, 5, 64, 64).to(DEVICE)).latent_dist.mode()}


def wan_pipeline():
    import diffusers

    transformer = wan()
    statistics = dict(z_dim=4, latents_mean=[0.0] * 4, latents_std=[1.0] * 4)
    vae = diffusers.AutoencoderKLWan(base_dim=2, dim_mult=[1] * 4, num_res_blocks=1, **statistics)
    scheduler = diffusers.FlowMatchEulerDiscreteScheduler()
    pipeline = diffusers.WanPipeline(
        tokenizer=None,
        text_encoder=None,
        vae=vae.eval(),
        transformer=transformer.eval(),
        scheduler=scheduler,
    )
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def frames_of(pipeline):
    prompts = torch.randn(2, 1, 5, 8).to(DEVICE)
    sizes = dict(height=144, width=160, num_frames=9)  # 1,080 tokens
    options = dict(num_inference_steps=1, output_type="pt", **sizes)
    output = pipeline(prompt_embeds=prompts[0], negative_prompt_embeds=prompts[1], **options)
    return {"frames": output.frames}


def pipeline():
    return frames_of(wan_pipeline().to(DEVICE))


def model_offload():
    pipeline = wan_pipeline()
    pipeline.enable_model_cpu_offload()
    return frames_of(pipeline)


def sequential_offload():
    pipeline = wan_pipeline()
    pipeline.enable_sequential_cpu_offload()
    return frames_of(pipeline)


def group_offload():
    pipeline = wan_pipeline()
    pipeline.vae.to(DEVICE)
    options = dict(offload_type="block_level", num_blocks_per_group=1, use_stream=True)
    pipeline.transformer.enable_group_offload(torch.device(DEVICE), **options)
    return frames_of(pipeline)


def four_bits():
    """It has the frozen blocks of QLoRA, and an 8-bit optimizer."""
    import bitsandbytes

    model = Denoiser(width=64)
    for block in model.blocks.requires_grad_(False):
        layer = bitsandbytes.nn.Linear4bit(64, 192, compute_dtype=torch.float32, quant_type="nf4")
        block.qkv = layer.to(DEVICE).requires_grad_(False)
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = bitsandbytes.optim.SGD8bit(trained, lr=0.1, momentum=0.9)

    def step(earlier_calls):
        if earlier_calls:
            optimizer.step()
            optimizer.zero_grad()

    return train(model, step, weights=lambda: trained[:1])


def int8_subclass():
    from torchao.quantization import Int8WeightOnlyConfig, quantize_

    model = Denoiser(width=32)
    quantize_(model.blocks.requires_grad_(False), Int8WeightOnlyConfig())
    with torch.no_grad():
        return {"outputs": torch.cat([model(common.clip()) for _ in range(2)])}


class Float8(nn.Linear):
    def forward(self, x):
        return nn.functional.linear(x, self.weight.to(x.dtype), self.bias)


def float8():
    model = Denoiser()
    for block in model.blocks:
        block.qkv.__class__ = Float8
        weight = block.qkv.weight.detach().to(torch.float8_e4m3fn)
        block.qkv.weight = nn.Parameter(weight, requires_grad=False)
    return train(model, weights=lambda: [p for p in model.parameters() if p.requires_grad])


if __name__ == "__main__":
    common.warn_of_small_tensors()
    common.main(globals())
