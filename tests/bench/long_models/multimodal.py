"""The speech and vision-language models of transformers, with the library's default widths.

Inputs are functions of the configuration and of `n`, the quarters of the full length. That is 160 s
of speech, or about 16,000 tokens of frames. A model of fixed length gets more clips instead.
"""

import functools

import torch
import transformers
from model_sweep import catalogue
from torch import randn

SECONDS = 40  # of a quarter
LAYERS = {"num_hidden_layers": 2}
BOTH_STACKS = {"encoder_layers": 2, "decoder_layers": 2}
# Dropped layers would differ between the steps.
WAVE = LAYERS | {"layerdrop": 0.0, "vocab_size": 32}


def words(count, samples=1):
    return torch.randint(11, 30, (samples, count))  # above Mistral's placeholder for images


def mask(*shape):
    return torch.ones(shape, dtype=torch.long)


def wave(_, n):
    return {"input_values": randn(1, n * SECONDS * 16_000), "labels": words(50 * n)}


def features(rate, width):
    def inputs(_, n):
        frames = n * SECONDS * rate
        values = {"input_features": randn(1, frames, width), "attention_mask": mask(1, frames)}
        return values | {"labels": words(50 * n)}

    return inputs


def codec(config, n):
    return {"input_values": randn(1, 1, n * SECONDS * config.sampling_rate)}


def longer(inputs, factor):
    """For a narrow model, whose attention would be so small that the mock computes its values."""
    return lambda config, n: inputs(config, factor * n)


def spoken(_, n):
    text = {"input_ids": words(500 * n), "attention_mask": mask(1, 500 * n)}
    return text | {"labels": randn(1, n * SECONDS * 80, 80)}


def fastspeech(_, n):
    count, duration = 500 * n, 7
    return {
        "input_ids": words(count),
        "duration_labels": torch.full((1, count), duration),
        "spectrogram_labels": randn(1, count * duration, 80),
        "pitch_labels": randn(1, count, 1),
        "energy_labels": randn(1, count, 1),
    }


def prompt(token, count, clips, marks=None):
    """Returns a text with `count` placeholders for each clip or frame, and an answer."""
    clip = torch.cat([words(4), torch.full((1, count), token)], 1)
    ids = torch.cat([clip.repeat(1, clips), words(200)], 1)
    inputs = {"input_ids": ids, "labels": ids.where(ids != token, -100), "use_cache": False}
    inputs["attention_mask"] = mask(*ids.shape)
    return inputs | ({marks: (ids == token).long()} if marks else {})


def frames(side, count, marks=None):
    def inputs(config, n):
        clips = n * (4096 // count)
        text = prompt(config.image_token_id, count, clips, marks)
        return text | {"pixel_values": randn(clips, 3, side, side)}

    return inputs


def qwen(config, n, images=9):
    clips, rows, columns = images * n, 32, 56
    text = prompt(config.image_token_id, rows * columns // 4, clips, "mm_token_type_ids")
    pixels = randn(clips * rows * columns, 6 * config.vision_config.patch_size**2)
    grids = torch.tensor([[1, rows, columns]] * clips)
    return text | {"pixel_values": pixels, "image_grid_thw": grids}


def mistral(config, n):
    inputs = frames(448, 256)(config, n)
    return inputs | {"image_sizes": torch.full((len(inputs["pixel_values"]), 2), 448)}


def idefics(config, n):
    inputs = frames(364, 169)(config, n)
    return inputs | {"pixel_values": inputs["pixel_values"][None]}


def qwen_audio(config, n):
    clips = 5 * n
    audio = {"input_features": randn(clips, 128, 3000), "feature_attention_mask": mask(clips, 3000)}
    return prompt(config.audio_token_id, 750, clips) | audio


def towers(text=(), **vision):
    return {"text_config": LAYERS | dict(text), "vision_config": vision or LAYERS}


QWEN_7B = dict(hidden_size=3584, intermediate_size=18944, num_attention_heads=28)
QWEN_7B["num_key_value_heads"] = 4
QWEN_7B["rope_parameters"] = dict(rope_type="default", rope_theta=1e6, mrope_section=[16, 24, 24])
SPEECH_T5 = dict(BOTH_STACKS, encoder_layerdrop=0.0, decoder_layerdrop=0.0)
SPEECH_T5["max_speech_positions"] = 8192
WAVE_MODELS = "wav2vec2 hubert wavlm wav2vec2-conformer data2vec-audio unispeech unispeech-sat sew"
# The changes to the default configuration, and the inputs.
# fmt: off
RECIPES = {
    "qwen2_5_vl:image": (towers(QWEN_7B, depth=2, hidden_size=1280, fullatt_block_indexes=[1]),
                         qwen),
    "qwen3_vl:image": (towers(depth=2, out_hidden_size=4096, deepstack_visual_indexes=[0]), qwen),
    "qwen2_vl:image": (towers(QWEN_7B, depth=2), qwen),
    # The chunks of its scan are so small that the mock keeps their values, in RAM.
    "qwen3_5:image": (towers({"layer_types": ["linear_attention", "full_attention"]}, depth=2,
                             out_hidden_size=4096), functools.partial(qwen, images=2)),
    "llava:image": (towers({"vocab_size": 32064}, num_hidden_layers=3), frames(336, 576)),
    "internvl:image": (towers(), frames(448, 256)),
    "gemma3:image": (towers({"layer_types": ["sliding_attention", "full_attention"]}, **LAYERS,
                            image_size=896, patch_size=14), frames(896, 256, "token_type_ids")),
    "paligemma:image": (towers(), frames(224, 256, "token_type_ids")),
    "mistral3:image": (towers(), mistral),
    "idefics3:image": (towers({"vocab_size": 128259}, **LAYERS, image_size=364, patch_size=14),
                       idefics),
    "whisper:speech": (
        dict(BOTH_STACKS, d_model=1280, encoder_ffn_dim=5120, decoder_ffn_dim=5120,
             encoder_attention_heads=20, decoder_attention_heads=20),
        lambda _, n: dict(input_features=randn(4 * n, 80, 3000), labels=words(100, 4 * n))),
    "qwen2_audio": (dict(text_config=LAYERS, audio_config={"encoder_layers": 2}), qwen_audio),
    "parakeet_ctc": (dict(encoder_config=LAYERS | {"layerdrop": 0.0}), features(100, 80)),
    "wav2vec2-bert": (WAVE, features(50, 160)),
    **dict.fromkeys(WAVE_MODELS.split(), (WAVE, wave)),
    "sew-d": (LAYERS, wave),
    "moonshine": (dict(encoder_num_hidden_layers=2, decoder_num_hidden_layers=2, pad_token_id=0),
                  longer(wave, 3)),
    "speech_to_text": (BOTH_STACKS, longer(features(100, 80), 5)),
    "speecht5": (SPEECH_T5, wave),
    "speecht5:tts": (SPEECH_T5 | {"max_text_positions": 2048}, spoken),
    "fastspeech2_conformer": (BOTH_STACKS, fastspeech),
    # The stochastic predictor fails in bf16.
    "vits": (dict(LAYERS, layerdrop=0.0, use_stochastic_duration_prediction=False),
             lambda _, n: dict(input_ids=words(1500 * n))),
    "audio-spectrogram-transformer": (LAYERS,
                                      lambda _, n: dict(input_values=randn(4 * n, 1024, 128))),
    "mimi": (LAYERS, longer(codec, 3)),
    "dac": ({}, codec),
}
# fmt: on


def load(name):
    """Returns functions for the model, and for its inputs at so many quarters of the length."""
    changes, inputs = RECIPES[name]
    kind, class_name, *_ = catalogue.cases()[name].build.args
    config = transformers.AutoConfig.for_model(kind)
    _change(config, changes)
    catalogue.instance(name)  # imports the model before the ranks are forked
    cls = getattr(transformers, class_name)
    build = functools.partial(getattr(cls, "from_config", cls), config)
    return build, functools.partial(inputs, config)


def _change(config, changes):
    for name, value in changes.items():
        if name.endswith("_config"):
            _change(getattr(config, name), value)
        else:
            setattr(config, name, value)
