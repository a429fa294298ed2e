"""Every transformer of diffusers. Sizes and inputs are chosen by the names of parameters."""

import functools
import inspect
import re

import torch
from diffusers.models import embeddings, transformers
from torch import arange, ones, randn, tensor, zeros

from model_sweep.catalogue import Case
from model_sweep.language import by_value

WIDTH, WORDS = 32, 11
GRID, SIDE = (5, 6, 7), 14  # of a video and of an image, in tokens
TOKENS = 210
SIZES = by_value(
    (1, "num_refiner_layers n_refiner_layers num_text_blocks num_audio_blocks num_mmdit_layers"),
    (2, """num_attention_heads num_heads n_heads dit_heads num_key_value_heads num_kv_heads
        n_kv_heads num_key_value_attention_heads num_cross_attention_heads
        audio_num_attention_heads text_num_attention_heads text_num_key_value_heads num_layers
        num_hidden_layers n_layers depth dit_depth num_single_layers num_single_dit_layers
        num_visual_blocks norm_num_groups num_text_layers"""),
    (4, """in_channels out_channels audio_in_channels audio_out_channels cond_in_channels
        in_visual_dim out_visual_dim in_audio_dim out_audio_dim io_channels latent_dim"""),
    (16, """attention_head_dim head_dim cross_attention_head_dim audio_attention_head_dim d_kv
        multiple_of"""),
    (2 * SIDE, "sample_size"),
    (WIDTH, """hidden_size dim model_dim dit_dim embed_dim d_model text_dim text_embed_dim
        text_embed_2_dim joint_attention_dim cross_attention_dim audio_cross_attention_dim
        caption_channels caption_projection_dim pooled_projection_dim cap_feat_dim context_in_dim
        text_encoder_dim text_in_dim in_text_dim in_text_dim2 text_emb_dim text_hidden_dim
        dit_text_dim llm_features_dim cond_token_dim global_cond_dim condition_dim image_embed_dim
        time_dim time_embed_dim time_embed_hidden_dim freq_dim adaln_dim adaln_lora_dim
        cross_attention_input_dim global_states_input_dim cross_attention_dim_t5 embedding_dim
        approximator_hidden_dim image_proj_dim moe_intermediate_dim"""),
    (48, """ffn_dim ff_dim d_ff intermediate_size ffn_hidden_size ff_inner_dim sliding_window
        text_intermediate_size"""),
    ((4, 6, 6), """axes_dims_rope axes_dim_rope rope_axes_dim axes_dims rope_dim_list rope_dim"""),
)  # fmt: skip


def grid(*sizes):
    return torch.cartesian_prod(*map(arange, sizes))


def video(channels=4, frames=GRID[0], patch=2):
    return randn(1, channels, frames, GRID[1] * patch, GRID[2] * patch)


def image(channels=4, patch=2):
    return randn(1, channels, SIDE * patch, SIDE * patch)


def rows(channels=4, count=TOKENS):
    return randn(1, count, channels)


def text():
    return randn(1, WORDS, WIDTH)


def text_mask():
    return arange(WORDS)[None] < WORDS - 3


def common_inputs():
    size = tensor([[224.0, 224.0]])
    return {
        **{name: text() for name in ("encoder_hidden_states", "audio_encoder_hidden_states")},
        **{name: text_mask() for name in ("encoder_attention_mask", "encoder_hidden_states_mask")},
        **dict.fromkeys(("timestep", "timesteps"), tensor([0.7])),
        **dict.fromkeys(("original_size", "target_size", "crop_coords"), size),
        **dict(zip(("num_frames", "height", "width"), GRID, strict=True)),
        "r_timestep": tensor([0.2]),
        "pooled_projections": randn(1, WIDTH),
        "img_ids": grid(1, 14, 15).float(),
        "txt_ids": zeros(WORDS, 3),
        "img_shapes": [[(1, 14, 15)]],
    }


def packed_h3(audio):
    """MiniMax-H3 packs text, video and audio into one sequence."""
    tags = tensor([1] * WORDS + [0] * TOKENS + [2] * audio)
    pixels, words, sounds = ((tags == tag).nonzero()[:, 0] for tag in range(3))
    return {
        "hidden_states": rows(16),
        "timestep": tensor([0.0, 0.7]),
        "timestep_indices": (tags != 1).long(),
        "token_tags": tags,
        "position_ids": torch.randint(9, (len(tags), 3)).float(),
        "text_indices": words,
        **(
            dict(audio_hidden_states=rows(4, audio), audio_indices=sounds, video_indices=pixels)
            if audio
            else dict(image_indices=pixels, pdd_step_index=1)
        ),
    }


def ideogram(_):
    from diffusers.models.transformers import transformer_ideogram4 as source

    roles = [source.LLM_TOKEN_INDICATOR] * WORDS + [source.OUTPUT_IMAGE_INDICATOR] * 199
    return dict(
        hidden_states=rows(),
        encoder_hidden_states=rows(WIDTH),
        position_ids=grid(*GRID)[None],
        segment_ids=ones(1, TOKENS).long(),
        indicator=tensor([roles]),
    )


def cosmos3(_):
    pixels = arange(WORDS, WORDS + TOKENS)
    return dict(
        input_ids=arange(WORDS),
        text_indexes=arange(WORDS),
        position_ids=torch.cat([arange(WORDS).expand(3, -1), grid(*GRID).T + WORDS], 1),
        und_len=WORDS,
        sequence_length=WORDS + TOKENS,
        vision_tokens=[video()],
        vision_token_shapes=[GRID],
        vision_sequence_indexes=pixels,
        vision_mse_loss_indexes=pixels,
        vision_timesteps=torch.full((TOKENS,), 700.0),
        vision_noisy_frame_indexes=[arange(GRID[0])],
    )


def speech_to_video(_):
    frames, height, width = map(arange, GRID)
    memory = [(4, 8, 8), (2, 4, 4), (1, 2, 2)]
    return dict(
        hidden_states=video().movedim(1, -1),
        audio_hidden_states=rows(4, 10),
        reference_hidden_states=video(frames=1).movedim(1, -1),
        memory_hidden_states=[randn(1, *shape, 4) for shape in memory],
        visual_rope_pos=[frames, height, width],
        reference_rope_pos=[tensor([9]), height, width],
        memory_rope_pos=[[arange(1)] * 3] * 3,
        text_rope_pos=arange(WORDS),
        audio_rope_pos=arange(10) // 2,
    )


def wan_animate_2(model):
    from diffusers.models.transformers.transformer_wan_animate_2 import WanAnimate2KVCache

    return dict(
        hidden_states=list(video()),
        condition_latents=list(video()),
        encoder_hidden_states=list(text()),
        kv_cache=WanAnimate2KVCache(2),
        kv_cache_mode="extract",
        seq_len=TOKENS,
        offset_grid_sizes=tensor([GRID]),
    )


def given(states, **fixed):
    """Inputs that are `states()` as hidden states and what the functions in `fixed` return."""
    return lambda _: {
        "hidden_states": states(),
        **{name: value() if callable(value) else value for name, value in fixed.items()},
    }


def frames_first():
    return video().transpose(1, 2)


def sound(channels=4):
    return randn(1, channels, TOKENS)


VIDEO, IMAGE, ROWS = given(video), given(image), given(rows)
GUIDED = {"guidance": tensor([3.5])}
COGVIDEO = dict(sample_height=12, sample_width=14, sample_frames=17, max_text_seq_length=WORDS)
FOUR_AXES = {"axes_dims_rope": (4, 4, 4, 4)}
FOUR_IDS = dict(img_ids=grid(1, 14, 15, 1).float(), txt_ids=grid(1, 1, 1, WORDS).float())
CAMERA = torch.cat([torch.eye(4).flatten(), ones(4)])
NO_MASK = {"encoder_attention_mask": None}
# By class name, up to "Transformer" or "Model": changed sizes, and inputs beside the common ones.
# fmt: off
VIDEOS = {
    "Allegro": (dict(sample_height=12, sample_width=14, sample_frames=5), VIDEO),
    "AnyFlow": ({}, given(frames_first, timestep=torch.full((1, 5), 0.7),
                          r_timestep=torch.full((1, 5), 0.2))),
    "AnyFlowFAR": (dict(chunk_partition=(1, 2, 2)),
                   given(lambda: randn(1, 5, 4, 12, 16), timestep=torch.full((1, 5), 0.7),
                         r_timestep=torch.full((1, 5), 0.2), chunk_partition=[1, 2, 2])),
    "ChronoEdit": ({}, VIDEO),
    "CogVideoX": (COGVIDEO, given(frames_first)),
    "ConsisID": (COGVIDEO, given(frames_first)),
    "Cosmos": (dict(max_size=(8, 16, 16), concat_padding_mask=False), VIDEO),
    "Cosmos3Omni": (dict(latent_channel=4, patch_latent_dim=16, vocab_size=32, dtype="float32",
                         rope_axes_dim=(4, 2, 2)), cosmos3),
    "EasyAnimate": (dict(patch_size=2, mmdit_layers=1), VIDEO),
    "Helios": ({}, given(video, indices_hidden_states=arange(4, 9)[None],
                         indices_latents_history_short=arange(2, 4)[None],
                         indices_latents_history_mid=arange(2)[None],
                         indices_latents_history_long=arange(4)[None],
                         latents_history_short=lambda: video(frames=2),
                         latents_history_mid=lambda: video(frames=2),
                         latents_history_long=lambda: video(frames=4))),
    "HunyuanVideo": ({}, given(video, **GUIDED)),
    "HunyuanVideo15": (dict(patch_size=2), given(video, encoder_hidden_states_2=text,
                       encoder_attention_mask_2=text_mask, image_embeds=text)),
    "HunyuanVideoFramepack": (dict(has_image_proj=True, has_clean_x_embedder=True),
        given(video, image_embeds=text, indices_latents=arange(7, 12), **GUIDED,
              latents_clean=lambda: video(frames=1), indices_latents_clean=arange(6, 7),
              latents_history_2x=lambda: video(frames=2), indices_latents_history_2x=arange(4, 6),
              latents_history_4x=lambda: video(frames=4), indices_latents_history_4x=arange(4))),
    "Kandinsky5": ({}, given(lambda: video().movedim(1, -1), text_rope_pos=arange(WORDS),
                             visual_rope_pos=[*map(arange, GRID)])),
    "Kandinsky6": (dict(visual_cond=False), given(lambda: video().movedim(1, -1),
                                                  audio_hidden_states=lambda: rows(4, 70))),
    "Kandinsky6SR": ({}, given(lambda: randn(1, 3, 8, 8, 9))),
    "KandinskyS2V": (dict(audio_inject_layers=(0,)), speech_to_video),
    "LTXVideo": ({}, ROWS),
    "LTX2Video": ({}, given(rows, audio_hidden_states=lambda: rows(4, 70), audio_num_frames=70,
                            audio_encoder_attention_mask=text_mask)),
    "Latte": (dict(patch_size=2, sample_size=12, video_length=6, norm_type="ada_norm_single",
                   num_embeds_ada_norm=1000), given(lambda: randn(1, 4, 6, 12, 12), **NO_MASK)),
    "MiniMaxH3": (dict(rope_freq_dim=2), lambda _: packed_h3(audio=30)),
    "Mochi": ({}, VIDEO),
    "MotifVideo": (dict(image_embed_dim=None), VIDEO),
    "PAN2": ({}, VIDEO),
    "SanaVideo": ({}, VIDEO),
    "SanaWM": (dict(linear_head_dim=16, softmax_every_n=2, chunk_plucker_post_attn_blocks=2),
               given(lambda: video(patch=1), timestep=torch.full((1, 1, 5), 0.7),
                     encoder_hidden_states=lambda: text()[None],
                     chunk_plucker=lambda: video(48, patch=1),
                     camera_conditions=CAMERA.repeat(1, 5, 1))),
    "SanaWMLTX2Refiner": ({}, lambda model: dict(
        hidden_states=rows(), timestep=torch.full((1, TOKENS), 700.0),
        video_rotary_emb=model.rope(model.rope.prepare_video_coords(1, *GRID, "cpu")))),
    "SkyReelsV2": ({}, VIDEO),
    "TransformerTemporal": ({}, given(lambda: randn(5, 4, 6, 7), encoder_hidden_states=None)),
    "Wan": ({}, VIDEO),
    "WanAnimate": (dict(in_channels=12, latent_channels=4, image_dim=None, motion_encoder_size=8,
                        motion_encoder_channel_sizes={"4": 8, "8": 8}, motion_style_dim=8,
                        motion_dim=4, motion_encoder_dim=8, face_encoder_hidden_dim=16,
                        face_encoder_num_heads=2, inject_face_latents_blocks=2),
                   given(lambda: video(12), pose_hidden_states=lambda: video(frames=4),
                         face_pixel_values=lambda: randn(1, 3, 13, 8, 8))),
    "WanAnimate2": (dict(in_dim=8, out_dim=4, text_len=WORDS, use_img_emb=False), wan_animate_2),
    "WanVACE": (dict(vace_layers=[0, 1], vace_in_channels=4),
                given(video, control_hidden_states=video)),
}
SOUNDS = {
    "AceStep": (dict(in_channels=12, audio_acoustic_hidden_dim=4),
                given(lambda: rows(4, 420), context_latents=lambda: rows(8, 420),
                      timestep_r=tensor([0.2]))),
    "LongCatAudioDiT": ({}, given(rows, latent_cond=rows, attention_mask=ones(1, TOKENS) > 0)),
    "MiniMaxMusic3": (dict(rotary_dim=8), given(sound, encoder_hidden_states=lambda: rows(WIDTH))),
    "MiniMaxMusic3RVQDepthDecoder": (dict(max_position_embeddings=TOKENS, audio_vocab_size=32),
                                     lambda _: dict(inputs_embeds=rows(WIDTH))),
    "StableAudioDiT": ({}, given(sound, global_hidden_states=lambda: rows(WIDTH, 1),
        rotary_embedding=embeddings.get_1d_rotary_pos_embed(
            8, TOKENS + 1, use_real=True, repeat_interleave_real=False))),
    "StableAudio3DiT": (dict(embed_dim=128, local_add_cond_dim=4, num_memory_tokens=4),
                        given(sound, global_hidden_states=lambda: randn(1, WIDTH),
                              local_add_cond=sound)),
    "T5FilmDecoder": (dict(input_dims=4), lambda _: dict(
        encodings_and_masks=[(text(), text_mask().float())], decoder_input_tokens=rows(),
        decoder_noise_time=tensor([0.7]))),
}
IMAGES = {
    "AuraFlow": (dict(pos_embed_max_size=256), IMAGE),
    "Bria": ({}, ROWS),
    "BriaFibo": ({}, given(rows, text_encoder_layers=lambda: [text() for _ in range(4)])),
    "BriaFibo2": (dict(injection_layer_ids=(1,), min_num_gist_tokens=8, max_num_gist_tokens=8,
                       gist_step=8), given(image, encoder_hidden_states=lambda:
                                           randn(1, 2, WORDS, WIDTH))),
    "Chroma": (dict(approximator_layers=1), ROWS),
    "CogView3Plus": ({}, IMAGE),
    "CogView4": (dict(rope_axes_dim=(32, 32)), IMAGE),
    "DiT": ({}, given(image, class_labels=tensor([3]))),
    "DreamLite": ({}, given(lambda: image(patch=1))),
    "Dual": ({}, given(lambda: image(patch=1), encoder_hidden_states=lambda: rows(WIDTH, 334))),
    "ErnieImage": (dict(patch_size=2), given(image, text_bth=text, text_lens=tensor([8]))),
    "Flux": ({}, ROWS),
    "Flux2": (FOUR_AXES, given(rows, **FOUR_IDS, **GUIDED)),
    "Flux3": (FOUR_AXES, given(rows, **FOUR_IDS)),
    "GlmImage": (dict(prior_vq_quantizer_codebook_size=256),
                 given(image, prior_token_id=arange(SIDE**2)[None],
                       prior_token_drop=tensor([False]))),
    "HiDreamImage": (dict(patch_size=2, caption_channels=[WIDTH] * 2, axes_dims_rope=(8, 4, 4),
                          max_resolution=(SIDE, SIDE), llama_layers=[0, 1, 1, 1]),
                     given(image, encoder_hidden_states_t5=text, img_ids=None,
                           encoder_hidden_states_llama3=lambda: randn(2, 1, WORDS, WIDTH),
                           pooled_embeds=lambda: randn(1, WIDTH))),
    "HunyuanDiT": (dict(patch_size=2, text_len=WORDS, text_len_t5=WORDS, num_layers=4,
                        use_style_cond_and_image_meta_size=False),
                   given(image, encoder_hidden_states_t5=text, text_embedding_mask=text_mask,
                         text_embedding_mask_t5=text_mask)),
    "HunyuanImage": (dict(patch_size=(2, 2), rope_axes_dim=(8, 8), text_embed_2_dim=None), IMAGE),
    "Ideogram4": (dict(mrope_section=(4, 2, 2)), ideogram),
    "JoyImageEdit": ({}, VIDEO),
    "JoyImageEditPlus": ({}, given(lambda: randn(1, TOKENS, 4, 1, 2, 2),
                                   shape_list=[[(1, 7, 15), (1, 15, 7)]])),
    "Krea2": ({}, given(rows, encoder_hidden_states=lambda: randn(1, WORDS, 2, WIDTH),
                        position_ids=torch.cat([zeros(WORDS, 3), grid(1, 14, 15)]))),
    "LongCatImage": ({}, ROWS),
    "Lumina2": ({}, IMAGE),
    "LuminaNextDiT": ({}, given(image, encoder_mask=text_mask, cross_attention_kwargs={},
        image_rotary_emb=embeddings.get_2d_rotary_pos_embed_lumina(16, SIDE, SIDE))),
    "MiniMaxH3Image": (dict(rope_freq_dim=2), lambda _: packed_h3(audio=0)),
    "NucleusMoEImage": (dict(num_experts=4, capacity_factors=2.0, patch_size=1,
                             dense_moe_strategy="leave_first_block_dense"),
                        given(rows, img_shapes=[(1, 14, 15)])),
    "OmniGen": (dict(vocab_size=32, pad_token_id=0, pos_embed_max_size=16, time_step_dim=WIDTH,
                     rope_scaling={"long_factor": [1.0] * 8, "short_factor": [1.0] * 8}),
                given(image, input_ids=arange(WORDS)[None], input_img_latents=[],
                      input_image_sizes={}, position_ids=arange(208)[None],
                      attention_mask=ones(1, 208, 208).tril().index_fill(1, arange(12, 208), 1))),
    "OvisImage": ({}, ROWS),
    "PRX": (dict(axes_dim=[8, 8]), IMAGE),
    "PixArt": (dict(use_additional_conditions=False), IMAGE),
    "Prior": (dict(num_embeddings=TOKENS),
              given(lambda: randn(1, WIDTH), proj_embedding=lambda: randn(1, WIDTH),
                    encoder_hidden_states=lambda: rows(WIDTH),
                    attention_mask=arange(TOKENS)[None] < 190)),
    "QwenImage": (dict(patch_size=1), ROWS),
    "QwenImage21": ({}, given(lambda: rows(4, 200), img_shapes=[[(1, 2, 2), (1, SIDE, SIDE)]],
                              img_mask=torch.cat([arange(WORDS) == 2, ones(49) > 0])[None])),
    "SD3": (dict(dual_attention_layers=(0,)), IMAGE),
    "Sana": (dict(patch_size=2), IMAGE),
    "Transformer": ({}, given(lambda: image(patch=1))),
    "ZImage": ({}, lambda _: dict(x=[image().transpose(0, 1)], t=tensor([0.7]),
                                  cap_feats=list(text()))),
}
# fmt: on
NOT_MEDIA = {"RFD4ProteinaTransformer"}  # It generates proteins.


def build(cls, sizes, inputs):
    takes = inspect.signature(cls.__init__).parameters
    model = cls(**{name: SIZES[name] for name in SIZES.keys() & takes} | sizes)
    takes = inspect.signature(model.forward).parameters
    return model, {k: v for k, v in common_inputs().items() if k in takes} | inputs(model)


def cases():
    families = {"video diffusion": VIDEOS, "audio diffusion": SOUNDS, "image diffusion": IMAGES}
    for name, cls in inspect.getmembers(transformers, inspect.isclass):
        if name not in NOT_MEDIA:
            name = re.sub(r"(?<=.)(Transformer)?(\dD)?(Model)?$", "", name)
            family = next((f for f, table in families.items() if name in table), "image diffusion")
            recipe = families[family].get(name, ({}, IMAGE))
            yield Case(name, family, functools.partial(build, cls, *recipe))
