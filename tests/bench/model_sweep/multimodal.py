"""The speech and vision-language models of transformers."""

import functools

import torch
import transformers
from torch import randn

from model_sweep.catalogue import Case
from model_sweep.language import ROPE, SECTIONS, TOKENS, tiny, words

MELS = 16
# 20 samples make a frame. SpecAugment is a kind of dropout.
WAVE = dict(
    vocab_size=128,
    conv_dim=(16, 16, 16),
    conv_stride=(5, 2, 2),
    conv_kernel=(10, 3, 2),
    num_conv_pos_embeddings=16,
    num_conv_pos_embedding_groups=4,
    apply_spec_augment=False,
)
CODEC = dict(num_filters=4, upsampling_ratios=[4, 2], codebook_size=32, codebook_dim=64)
POSTNET = dict(num_mel_bins=MELS, speech_decoder_postnet_units=32, speech_decoder_postnet_layers=2)


def wave(stride=20):
    return randn(1, TOKENS * stride + 7)


def ctc():
    return {"input_values": wave(), "labels": words(1, 5)}


def codec():
    return {"input_values": randn(1, 1, TOKENS * 8)}


def prompt(count, token):
    """Text with `count` image or audio tokens."""
    ids = words(1, TOKENS)
    ids[:, 9 : 9 + count] = token
    return {"input_ids": ids, "labels": ids.where(ids != token, -100)}


# fmt: off
# By model type: the class, the overrides of its configuration, and its inputs.
SPEECH = {
    **dict.fromkeys(
        ("wav2vec2", "hubert", "wavlm", "data2vec-audio", "unispeech", "unispeech-sat", "sew",
         "sew-d", "wav2vec2-conformer"), ("AutoModelForCTC", WAVE, lambda _: ctc())),
    "wav2vec2-bert": ("AutoModelForCTC",
        dict(vocab_size=128, feature_projection_input_dim=MELS, apply_spec_augment=False),
        lambda _: dict(input_features=randn(1, TOKENS, MELS), labels=words(1, 5))),
    "parakeet_ctc": ("AutoModelForCTC",
        dict(encoder_config=dict(num_mel_bins=MELS, subsampling_conv_channels=8,
                                 num_key_value_heads=4, initializer_range=0.02)),
        lambda _: dict(input_features=randn(1, 8 * TOKENS, MELS), labels=words(1, 5),
                       attention_mask=torch.ones(1, 8 * TOKENS).long())),
    "whisper": ("AutoModelForSpeechSeq2Seq", dict(num_mel_bins=MELS, max_source_positions=TOKENS),
        lambda _: dict(input_features=randn(1, MELS, 2 * TOKENS), labels=words(1, 70))),
    "moonshine": ("AutoModelForSpeechSeq2Seq",
        dict(encoder_num_attention_heads=4, decoder_num_attention_heads=4, pad_token_id=0),
        lambda _: dict(input_values=wave(384), labels=words(1, 70))),
    "speech_to_text": ("AutoModelForSpeechSeq2Seq",
        dict(conv_channels=32, input_feat_per_channel=MELS),
        lambda _: dict(input_features=randn(1, 4 * TOKENS, MELS), labels=words(1, 70))),
    "speecht5": ("SpeechT5ForSpeechToText", WAVE,
        lambda _: dict(input_values=wave(), labels=words(1, 70))),
    # Its prenet keeps, rather than drops, values at the dropout rate.
    "speecht5:tts": ("SpeechT5ForTextToSpeech",
        dict(speech_decoder_prenet_units=32, speech_decoder_prenet_dropout=0.5, **POSTNET),
        lambda _: dict(input_ids=words(1, 70), labels=randn(1, 2 * TOKENS, MELS),
                       attention_mask=torch.ones(1, 70).long())),
    "fastspeech2_conformer": ("FastSpeech2ConformerModel",
        dict(encoder_linear_units=96, decoder_linear_units=96, duration_predictor_channels=32,
             energy_predictor_channels=32, pitch_predictor_channels=32, **POSTNET),
        lambda _: dict(input_ids=words(1, 100), duration_labels=torch.arange(100)[None] % 2 * 2 + 1,
                       spectrogram_labels=randn(1, 200, MELS), pitch_labels=randn(1, 100, 1),
                       energy_labels=randn(1, 100, 1))),
    "vits": ("VitsModel",
        dict(window_size=4, flow_size=16, spectrogram_bins=MELS, upsample_initial_channel=32,
             upsample_rates=(4, 2), upsample_kernel_sizes=(8, 4), prior_encoder_num_flows=2,
             posterior_encoder_num_wavenet_layers=1, use_stochastic_duration_prediction=False,
             resblock_kernel_sizes=(3, 7), resblock_dilation_sizes=((1, 3), (1, 5)),
             duration_predictor_filter_channels=32, speaking_rate=4.0),
        lambda _: dict(input_ids=words(1, TOKENS))),
    "encodec": ("AutoModel", dict(target_bandwidths=[30.0], **CODEC), lambda _: codec()),
    "mimi": ("AutoModel",
        dict(num_quantizers=2, vector_quantization_hidden_dimension=64, upsample_groups=64,
             sampling_rate=200, **CODEC), lambda _: codec()),
    "dac": ("AutoModel",
        dict(encoder_hidden_size=8, decoder_hidden_size=32, downsampling_ratios=[2, 4],
             n_codebooks=2, codebook_size=32), lambda _: codec()),
    "audio-spectrogram-transformer": ("AutoModel", dict(max_length=1026, num_mel_bins=26),
        lambda _: dict(input_values=randn(1, 1026, 26))),
    "qwen2_audio": ("Qwen2AudioForConditionalGeneration",
        dict(audio_config=dict(num_mel_bins=MELS, max_source_positions=200)),
        lambda config: dict(input_features=randn(1, MELS, 400),
                            feature_attention_mask=torch.ones(1, 400).long(),
                            attention_mask=torch.ones(1, TOKENS).long(),
                            **prompt(100, config.audio_token_id))),
}
# fmt: on
SQUARE = {"vision_config": dict(image_size=48, patch_size=4)}  # 144 patches
QWEN = dict(
    text_config=dict(rope_parameters=ROPE | SECTIONS),
    vision_config=dict(patch_size=4, temporal_patch_size=1),
)


def picture(count, marks=None, axes=(1, 3, 48, 48), **more):
    """`marks` names the argument that tells the image's tokens from the text's."""

    def inputs(config):
        text = prompt(count, config.image_token_id)
        types = {marks: (text["labels"] < 0).long()} if marks else {}
        return {"pixel_values": randn(axes), **text, **types, **more}

    return inputs


def qwen(**vision):
    inputs = picture(36, "mm_token_type_ids", (144, 48), image_grid_thw=torch.tensor([[1, 12, 12]]))
    return QWEN | {"vision_config": QWEN["vision_config"] | vision}, inputs


VISION = {
    "llava": (SQUARE, picture(144)),
    "qwen2_vl": qwen(),
    "qwen2_5_vl": qwen(window_size=32, fullatt_block_indexes=[1]),
    "qwen3_vl": qwen(deepstack_visual_indexes=[0], num_position_embeddings=64),
    "qwen3_5": qwen(num_position_embeddings=64),
    "gemma3": (SQUARE | {"mm_tokens_per_image": 36}, picture(36, "token_type_ids")),
    "paligemma": (SQUARE, picture(144, token_type_ids=(torch.arange(TOKENS)[None] > 160).long())),
    "idefics3": (SQUARE, picture(36, axes=(1, 1, 3, 48, 48))),
    "internvl": (SQUARE, picture(36)),
    "mistral3": (
        SQUARE | {"text_config": {"sliding_window": 48}},
        picture(36, image_sizes=torch.tensor([[48, 48]])),
    ),
}


def build(kind, class_name, overrides, inputs):
    config, cls = tiny(kind, **overrides), getattr(transformers, class_name)
    model = getattr(cls, "from_config", cls)(config)
    if class_name == "AutoModelForCTC":
        # The rounding error of CTC's gradient grows with the loss. Likely blanks keep that small.
        head = model.ctc_head if hasattr(model, "ctc_head") else model.lm_head
        head.bias.data[config.pad_token_id] = 7.0
    return model, inputs(config)


def cases():
    for name, recipe in SPEECH.items():
        kind = name.split(":")[0]
        name = "whisper:speech" if kind == "whisper" else name  # Its decoder is a causal model.
        yield Case(name, "speech", functools.partial(build, kind, *recipe))
    for kind, recipe in VISION.items():
        builder = functools.partial(build, kind, "AutoModelForImageTextToText", *recipe)
        yield Case(f"{kind}:image", "vision-language", builder)
