"""The video and audio transformers of diffusers, with the library's default widths.

Inputs are functions of `n`, the number of latent frames. A frame has 1,536 tokens, as at 480p.
"""

import functools
import inspect

import torch
from diffusers.models import embeddings
from model_sweep import catalogue
from model_sweep.diffusion import CAMERA, grid
from torch import arange, full, ones, randn, tensor

ROWS, COLUMNS = 32, 48
FRAME = ROWS * COLUMNS
FRAMES = 20
WORDS = 226
DEPTHS = {
    **dict.fromkeys("num_layers num_hidden_layers depth dit_depth num_visual_blocks".split(), 2),
    **dict.fromkeys("num_single_layers num_refiner_layers num_text_blocks".split(), 1),
}


def video(n, channels=16, patch=2):
    return randn(1, channels, n, ROWS * patch, COLUMNS * patch)


def rows(n, channels):
    return randn(1, n * FRAME, channels)


def text(width):
    return randn(1, WORDS, width)


def text_mask():
    return arange(WORDS)[None] < WORDS - 50


def given(states, text_width=4096, **others):
    return {"hidden_states": states, "encoder_hidden_states": text(text_width), **others}


def common_inputs(n):
    return {
        "timestep": tensor([0.7]),
        "encoder_attention_mask": text_mask(),
        "pooled_projections": randn(1, 768),
        "num_frames": n,
        "height": ROWS,
        "width": COLUMNS,
    }


def usual(n):
    return given(video(n))


def cogvideo(n):
    rotary = randn(n * FRAME, 64), randn(n * FRAME, 64)
    return given(video(n).transpose(1, 2), image_rotary_emb=rotary)


def helios(n):
    inputs = given(video(n), indices_hidden_states=arange(20, 20 + n)[None])
    for name, frames in ("short", 2), ("mid", 2), ("long", 16):
        inputs[f"latents_history_{name}"] = video(frames)
        inputs[f"indices_latents_history_{name}"] = arange(frames)[None]
    return inputs


def framepack(n):
    inputs = given(video(n), image_embeds=text(1152), guidance=tensor([3.5]))
    for name, frames in ("clean", 2), ("history_2x", 2), ("history_4x", 16):
        inputs[f"latents_{name}"] = video(frames)
        inputs[f"indices_latents_{name}"] = arange(frames)
    return inputs | {"indices_latents": arange(20, 20 + n)}


def kandinsky(n, channels=4):
    positions = [arange(n), arange(ROWS), arange(COLUMNS)]
    states = video(n, channels).movedim(1, -1)
    return given(states, 3584, visual_rope_pos=positions, text_rope_pos=arange(WORDS))


def speech_to_video(n):
    memory = [(24, 4), (4, 2), (2, 1)]  # frames, and the factor by which their patches are larger
    return kandinsky(n, 16) | dict(
        audio_hidden_states=randn(1, 8 * n, 3584),
        audio_rope_pos=arange(8 * n) // 8,
        reference_hidden_states=video(1).movedim(1, -1),
        reference_rope_pos=[tensor([40]), arange(ROWS), arange(COLUMNS)],
        memory_hidden_states=[video(frames).movedim(1, -1) for frames, _ in memory],
        memory_rope_pos=[[arange(x // k) for x in (frames, ROWS, COLUMNS)] for frames, k in memory],
    )


def sana_world(n):
    return dict(
        hidden_states=video(n, 128, 1),
        encoder_hidden_states=text(2304)[None],
        timestep=full((1, 1, n), 0.7),
        chunk_plucker=video(n, 48, 1),
        camera_conditions=tensor(CAMERA.tolist()).repeat(1, n, 1),
    )


def wan_animate_2(n):
    from diffusers.models.transformers.transformer_wan_animate_2 import WanAnimate2KVCache

    return dict(
        hidden_states=list(video(n)),
        condition_latents=list(video(n, 20)),
        encoder_hidden_states=list(text(4096)),
        kv_cache=WanAnimate2KVCache(DEPTHS["num_layers"]),
        kv_cache_mode="extract",
        seq_len=n * FRAME,
        offset_grid_sizes=tensor([[n, ROWS, COLUMNS]]),
    )


def minimax(n):
    tags = tensor([1] * WORDS + [0] * (n * FRAME) + [2] * (10 * n))
    pixels, words, sounds = ((tags == tag).nonzero()[:, 0] for tag in range(3))
    return given(
        rows(n, 96),
        5120,
        audio_hidden_states=randn(1, 10 * n, 32),
        timestep=tensor([0.0, 0.7]),
        timestep_indices=(tags != 1).long(),
        token_tags=tags,
        position_ids=torch.randint(9, (len(tags), 3)).float(),
        text_indices=words,
        audio_indices=sounds,
        video_indices=pixels,
    )


def cosmos3(n):
    pixels = arange(WORDS, WORDS + n * FRAME)
    return dict(
        input_ids=arange(WORDS),
        text_indexes=arange(WORDS),
        position_ids=torch.cat([arange(WORDS).expand(3, -1), grid(n, ROWS, COLUMNS).T + WORDS], 1),
        und_len=WORDS,
        sequence_length=WORDS + len(pixels),
        vision_tokens=[video(n, 48)],
        vision_token_shapes=[(n, ROWS, COLUMNS)],
        vision_sequence_indexes=pixels,
        vision_mse_loss_indexes=pixels,
        vision_timesteps=full(pixels.shape, 700.0),
        vision_noisy_frame_indexes=[arange(n)],
    )


def stable_audio(n):
    rotary = embeddings.get_1d_rotary_pos_embed(
        32, n * FRAME + 1, use_real=True, repeat_interleave_real=False
    )
    others = {"global_hidden_states": randn(1, 1, 1536), "rotary_embedding": rotary}
    return given(rows(n, 64).mT, 768, **others)


ROTARY = {"use_rotary_positional_embeddings": True}
# The options beside the depths, and the inputs.
# fmt: off
RECIPES = {
    "Wan": ({}, usual),
    "HunyuanVideo": ({}, lambda n: given(video(n), guidance=tensor([3.5]))),
    "CogVideoX": (ROTARY, cogvideo),
    "LTXVideo": ({}, lambda n: given(rows(n, 128))),
    "LTX2Video": ({}, lambda n: given(
        rows(n, 128), 3840, audio_hidden_states=randn(1, 8 * n, 128), audio_num_frames=8 * n,
        audio_encoder_hidden_states=text(3840), audio_encoder_attention_mask=text_mask())),
    "Mochi": ({}, lambda n: given(video(n, 12))),
    "HunyuanVideo15": ({}, lambda n: given(
        video(n, 65, 1), 3584, encoder_hidden_states_2=text(1472), image_embeds=text(1152),
        encoder_attention_mask_2=text_mask())),
    "Cosmos": (dict(concat_padding_mask=False), lambda n: given(video(n), 1024)),
    "WanVACE": (dict(vace_layers=[0]),
                lambda n: given(video(n), control_hidden_states=video(n, 96))),
    "SanaVideo": ({}, lambda n: given(video(n), 2304)),
    "Kandinsky5": ({}, kandinsky),
    "SkyReelsV2": ({}, usual),
    "Allegro": ({}, lambda n: given(video(n, 4))),
    "AnyFlow": ({}, lambda n: given(
        video(n).transpose(1, 2), timestep=full((1, n), 0.7), r_timestep=full((1, n), 0.2))),
    "ChronoEdit": ({}, usual),
    "ConsisID": (ROTARY, cogvideo),
    "Cosmos3Omni": ({}, cosmos3),
    "EasyAnimate": (dict(in_channels=16, out_channels=16, patch_size=2),
                    lambda n: given(video(n), 3584)),
    "Helios": ({}, helios),
    "HunyuanVideoFramepack": (dict(has_image_proj=True, has_clean_x_embedder=True), framepack),
    "Kandinsky6": (dict(visual_cond=False), lambda n: given(
        video(n).movedim(1, -1), 3584, audio_hidden_states=randn(1, 8 * n, 20))),
    # Its number of frames is fixed, so they grow in height.
    "Latte": (dict(in_channels=4, patch_size=2, attention_head_dim=72, cross_attention_dim=1152,
                   caption_channels=4096, norm_type="ada_norm_single", num_embeds_ada_norm=1000),
              lambda n: given(randn(1, 4, 16, 4 * n, 96), encoder_attention_mask=None)),
    "MiniMaxH3": ({}, minimax),
    "MotifVideo": ({}, lambda n: given(video(n, 33))),
    "PAN2": ({}, lambda n: given(video(n, 97))),
    "TransformerTemporal": (dict(in_channels=320, num_attention_heads=5, attention_head_dim=64),
                            lambda n: dict(hidden_states=randn(n, 320, 2 * ROWS, 2 * COLUMNS))),
    "WanAnimate": (dict(image_dim=None, inject_face_latents_blocks=2), lambda n: given(
        video(n, 36), pose_hidden_states=video(n - 1),
        face_pixel_values=randn(1, 3, 4 * n - 7, 512, 512))),
    "WanAnimate2": (dict(use_img_emb=False), wan_animate_2),
    "KandinskyS2V": (dict(audio_inject_layers=(0,)), speech_to_video),
    "SanaWM": (dict(softmax_every_n=2, chunk_plucker_post_attn_blocks=2), sana_world),
    "SanaWMLTX2Refiner": ({}, lambda n: given(
        rows(n, 128), 3840, timestep=full((1, n * FRAME), 700.0),
        video_rotary_emb=(rows(n, 4096), rows(n, 4096)))),
    "StableAudioDiT": ({}, stable_audio),
    "AceStep": ({}, lambda n: given(
        rows(n, 64), 2048, context_latents=rows(n, 128), timestep_r=tensor([0.2]))),
    "LongCatAudioDiT": ({}, lambda n: given(
        rows(n, 64), 768, latent_cond=rows(n, 64), attention_mask=ones(1, n * FRAME) > 0)),
    "MiniMaxMusic3": ({}, lambda n: dict(
        hidden_states=rows(n, 128).mT, encoder_hidden_states=rows(n, 2048))),
    # Each frame of sound is a sample, whose tokens are its 8 codebooks.
    "MiniMaxMusic3RVQDepthDecoder": ({}, lambda n: dict(
        inputs_embeds=rows(n, 4096).view(-1, 8, 4096))),
    "T5FilmDecoder": (dict(targets_length=FRAMES * FRAME), lambda n: dict(
        encodings_and_masks=[(text(768), text_mask().float())], decoder_input_tokens=rows(n, 128),
        decoder_noise_time=tensor([0.7]))),
    "StableAudio3DiT": ({}, lambda n: given(
        rows(n, 256).mT, 768, global_hidden_states=randn(1, 768), local_add_cond=rows(n, 257).mT)),
}
# fmt: on


def load(name):
    """Returns functions for the model, and for its inputs at so many quarters of the length."""
    options, own_inputs = RECIPES[name]
    cls, *_ = catalogue.cases()[name].build.args

    def inputs(quarters):
        n = FRAMES * quarters // 4
        return _taken_by(cls.forward, common_inputs(n)) | own_inputs(n)

    return functools.partial(cls, **_taken_by(cls.__init__, DEPTHS) | options), inputs


def _taken_by(function, arguments):
    names = inspect.signature(function).parameters
    return {name: value for name, value in arguments.items() if name in names}
