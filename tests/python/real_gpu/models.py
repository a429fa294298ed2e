"""Models that are wide and long enough for a GPU to choose the kernels of a real job.

A case is a model with options, as in llama+lora+bf16. Each function returns the model, its layers,
and a function that draws a rank's batch. The ranks' batches have unequal, odd lengths.
"""

import os
import sys

import diffusers
import peft
import pytest
import torch
import transformers
from _sharded.kernels.libraries import INSTALLED
from torch import nn

VOCABULARY = 4000
TEXT = {
    "vocab_size": VOCABULARY,
    "hidden_size": 512,
    "intermediate_size": 1024,
    "num_hidden_layers": 2,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "max_position_embeddings": 16384,
    "pad_token_id": 0,
    "use_cache": False,
}
PROMPT_WIDTH = 256
# Mock GPUs compute on the CPU. They only show that these tests still run.
SHORTENING = 10 if "MOCK_GPU_BUILD" in os.environ else 1
FRAME = 30, 52 // SHORTENING // 2 * 2


def tokens_of(rank):
    return (3001 - 677 * rank) // SHORTENING


def frames_of(rank):
    return 9 - 2 * rank


def ids(rows, tokens):
    return torch.randint(1, VOCABULARY, (rows, tokens))


def text_batch(tokens, options):
    is_padded = bool(options & {"left", "right"})
    input_ids = ids(2 if is_padded else 1, tokens)
    batch = {"input_ids": input_ids, "labels": input_ids.clone()}
    if is_padded:
        mask = torch.ones_like(input_ids)
        mask[1, tokens // 3 :] = 0
        batch["attention_mask"] = mask = mask.flip(1) if "left" in options else mask
        follows_padding = mask.roll(1, 1) == 0
        batch["labels"][(mask == 0) | follows_padding] = -100
    if "packed" in options:
        lengths = [1, 7, tokens // 2, 130 // SHORTENING]
        lengths.append(tokens - sum(lengths))
        batch["position_ids"] = torch.cat([torch.arange(x) for x in lengths])[None]
    return batch


def language_model(kind, options, attention="sdpa", **sizes):
    config = transformers.AutoConfig.for_model(kind, **TEXT | sizes)
    attention = "flex_attention" if "flex" in options else attention
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation=attention)
    if "liger" in options:
        sys.path.append(str(INSTALLED))
        liger = pytest.importorskip("liger_kernel.transformers")
        liger.apply_liger_kernel_to_llama(model=model)
    return model, model.model.layers, lambda rank: text_batch(tokens_of(rank), options)


def llama(options):
    return language_model("llama", options)


def odd_heads(options):
    sizes = {"hidden_size": 448, "num_attention_heads": 7, "num_key_value_heads": 1}
    return language_model("qwen2", options, **sizes)


def gemma3(options):
    sizes = {"head_dim": 256, "sliding_window": 512}
    kinds = ["sliding_attention", "full_attention"]
    return language_model("gemma3_text", options, layer_types=kinds, **sizes)


def gemma2(options):
    return language_model("gemma2", options, "eager", sliding_window=512)


def moe(options):
    """Every token goes to all experts, since rounding could change a choice among them."""
    sizes = {"num_experts": 4, "num_experts_per_tok": 4, "moe_intermediate_size": 256}
    return language_model("qwen3_moe", options, **sizes)


def t5(_):
    sizes = {"d_model": 256, "d_ff": 512, "num_layers": 2, "num_heads": 4, "dropout_rate": 0.0}
    config = transformers.T5Config(vocab_size=VOCABULARY, **sizes)
    config.update({"decoder_start_token_id": 0, "use_cache": False})
    model = transformers.T5ForConditionalGeneration(config)

    def batch(rank):
        return {"input_ids": ids(1, tokens_of(rank)), "labels": ids(1, 99)}

    return model, model.encoder.block, batch


def whisper(_):
    config = transformers.WhisperConfig(encoder_layers=2, decoder_layers=2, use_cache=False)
    model = transformers.WhisperForConditionalGeneration(config)

    def batch(rank):
        features = torch.randn(1, config.num_mel_bins, 2 * config.max_source_positions)
        return {"input_features": features, "labels": ids(1, 60 + rank)}

    return model, model.model.encoder.layers, batch


class Recognizer(nn.Module):
    """Has cuDNN's convolution and LSTM around an encoder with padding."""

    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv1d(80, 256, 5, padding=2)
        layer = nn.TransformerEncoderLayer(256, 4, 512, 0.0, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.lstm = nn.LSTM(256, 64, batch_first=True)

    def forward(self, features, is_padding):
        x = self.convolution(features).transpose(1, 2)
        return self.lstm(self.encoder(x, src_key_padding_mask=is_padding))


def lstm(_):
    def batch(rank):
        tokens = tokens_of(rank)
        is_padding = torch.arange(tokens) >= torch.tensor([[tokens], [tokens // 2]])
        return {"features": torch.randn(2, 80, tokens), "is_padding": is_padding}

    model = Recognizer()
    return model, model.encoder.layers, batch


def video_batch(clip, prompt_tokens):
    prompt = torch.randn(1, prompt_tokens, PROMPT_WIDTH)
    return {"hidden_states": clip, "timestep": torch.tensor([500]), "encoder_hidden_states": prompt}


def wan(_):
    sizes = {"num_attention_heads": 4, "ffn_dim": 1024, "num_layers": 2, "text_dim": PROMPT_WIDTH}
    model = diffusers.WanTransformer3DModel(**sizes)

    def batch(rank):
        return video_batch(torch.randn(1, 16, frames_of(rank), *FRAME), 512)

    return model, model.blocks, batch


def cogvideox(_):
    sizes = {"num_attention_heads": 6, "num_layers": 2}
    sizes["sample_height"], sizes["sample_width"] = FRAME
    model = diffusers.CogVideoXTransformer3DModel(text_embed_dim=PROMPT_WIDTH, **sizes)

    def batch(rank):
        return video_batch(torch.randn(1, frames_of(rank), 16, *FRAME), 226)

    return model, model.transformer_blocks, batch


def hunyuan(_):
    depths = {"num_layers": 1, "num_single_layers": 2, "num_refiner_layers": 1}
    model = diffusers.HunyuanVideoTransformer3DModel(
        num_attention_heads=4, text_embed_dim=PROMPT_WIDTH, **depths
    )

    def batch(rank):
        return video_batch(torch.randn(1, 16, frames_of(rank), *FRAME), 256) | {
            "encoder_attention_mask": (torch.arange(256) < 41 + rank)[None],
            "pooled_projections": torch.randn(1, 768),
            "guidance": torch.tensor([6.0]),
        }

    return model, [*model.transformer_blocks, *model.single_transformer_blocks], batch


MODELS = llama, odd_heads, gemma3, gemma2, moe, t5, whisper, lstm, wan, cogvideox, hunyuan


def build(name, options):
    """Returns the model on this rank's GPU, its layers, and the function for its batches."""
    torch.manual_seed(0)
    (make,) = (x for x in MODELS if x.__name__ == name)
    model, layers, batch = make(options)
    model.cuda().train()
    if "checkpoints" in options and isinstance(model, diffusers.ModelMixin):
        model.enable_gradient_checkpointing()
    elif "checkpoints" in options:
        model.gradient_checkpointing_enable()
    if "lora" in options:
        targets = ["q_proj", "v_proj", "down_proj", "to_q", "to_v"]
        config = peft.LoraConfig(r=16, target_modules=targets, init_lora_weights=False)
        model = peft.inject_adapter_in_model(config, model)
    if "compile" in options:
        for layer in layers:
            layer.compile()
    return model, layers, batch
