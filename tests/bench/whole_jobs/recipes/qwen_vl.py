"""Trainer trains a LoRA on the language model of Qwen3-VL-8B or Qwen2.5-VL-7B under DDP.

Each sample is one video, and the length is in frames. The vision tower's depth follows --layers.
"""

import torch
import transformers
from peft import get_peft_model

from whole_jobs.recipes import common, language

ROWS, COLUMNS = 32, 56  # of a frame's patches; two frames make 448 tokens
ROPE = {"rope_type": "default", "rope_theta": 1e6}


def qwen3(layers):
    rope = ROPE | {"mrope_section": [24, 20, 20], "mrope_interleaved": True}
    config = transformers.Qwen3VLConfig(
        text_config=language.SIZES | {"num_hidden_layers": layers, "rope_parameters": rope},
        vision_config={
            "depth": layers,
            "out_hidden_size": 4096,
            "deepstack_visual_indexes": [0, 1, 2],
        },
    )
    return transformers.Qwen3VLForConditionalGeneration(config)


def qwen2_5(layers):
    config = transformers.Qwen2_5_VLConfig(
        text_config={
            "hidden_size": 3584,
            "intermediate_size": 18944,
            "num_attention_heads": 28,
            "num_key_value_heads": 4,
            "num_hidden_layers": layers,
            "rope_parameters": ROPE | {"mrope_section": [16, 24, 24]},
        },
        vision_config={"depth": layers, "hidden_size": 1280, "fullatt_block_indexes": [layers - 1]},
    )
    return transformers.Qwen2_5_VLForConditionalGeneration(config)


def batch(config, frames):
    """Stands in for the processor. Qwen3-VL has a time stamp before each pair of frames."""
    pairs = max(frames // 2, 1)
    patches = pairs * ROWS * COLUMNS
    parts = pairs if config.model_type == "qwen3_vl" else 1
    stamp = [7] * 6
    video = [config.video_token_id] * (patches // 4 // parts)
    part = torch.tensor([*stamp, config.vision_start_token_id, *video, config.vision_end_token_id])
    ids = torch.cat([part.repeat(parts), language.document(300)])[None]
    labels = ids.clone()
    labels[:, :-200] = -100
    features = 6 * config.vision_config.patch_size**2
    return {
        "input_ids": ids,
        "attention_mask": torch.ones_like(ids),
        "labels": labels,
        "pixel_values_videos": torch.empty(patches, features),  # takes no RAM
        "mm_token_type_ids": 2 * (ids == config.video_token_id).int(),
        "video_grid_thw": torch.tensor([[pairs, ROWS, COLUMNS]]),
    }


def main():
    options = common.start(__doc__, version="3")
    with common.on_gpu():
        model = {"3": qwen3, "2.5": qwen2_5}[options.version](options.layers)
    model.config.text_config.use_cache = False
    trainer = transformers.Trainer(
        get_peft_model(model, language.lora(["q_proj", "k_proj", "v_proj", "o_proj"])),
        transformers.TrainingArguments(
            remove_unused_columns=False, dataloader_pin_memory=False, **language.training(options)
        ),
        data_collator=lambda frames: batch(model.config, *frames),
        **language.datasets(options, list),
        callbacks=[language.Phases()],
    )
    trainer.train()
    trainer.save_model()
    common.log.end_phase("save")


if __name__ == "__main__":
    main()
