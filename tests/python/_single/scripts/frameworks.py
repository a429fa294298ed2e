"""Scripts for one GPU that use Trainer, TRL, diffusers and quantized weights."""

import contextlib
import io

import common
import torch
from common import DEVICE, Denoiser, train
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


def generate():
    prompt = torch.tensor(documents()[:1], device=DEVICE)
    model = llama().to(DEVICE).eval()
    return {"tokens": model.generate(prompt, max_new_tokens=2, do_sample=False)}


def wan_pipeline():
    import diffusers

    sizes = dict(in_channels=4, out_channels=4, text_dim=8, freq_dim=8, ffn_dim=16, num_layers=2)
    transformer = diffusers.WanTransformer3DModel(
        num_attention_heads=4, attention_head_dim=12, patch_size=(1, 1, 1), **sizes
    )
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
    common.main(globals())
