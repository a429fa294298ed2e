"""The text models of transformers, and the shrinker of its configurations."""

import dataclasses
import functools
import re

import torch
import transformers
from transformers.models.auto import modeling_auto

from model_sweep.catalogue import RATE, Case

TOKENS, VOCABULARY = 203, 128
FIRST_WORD = 40  # Lower ids are special tokens.


def by_value(*pairs):
    return {name: value for value, names in pairs for name in names.split()}


# Replaces the fields that a configuration has and does not leave at None.
SIZES = by_value(
    (0.1, "initializer_range init_std"),
    (1, "n_group topk_group num_expert_group n_groups mamba_n_groups index_num_local_blocks"),
    (2, """num_key_value_heads num_kv_heads swa_num_key_value_heads num_experts_per_tok moe_k
        num_experts_per_token moe_topk moe_top_k linear_num_key_heads o_groups heads_per_ngram
        zero_expert_num encoder_layers decoder_layers num_encoder_layers num_decoder_layers depth
        num_blocks num_global_layers num_layers_per_stack split_ngram_parts conf_num_hidden_layers
        num_global_key_value_heads n_mamba_heads encoder_num_hidden_layers
        decoder_num_hidden_layers"""),
    (4, """num_attention_heads n_head n_heads num_heads attention_heads encoder_attention_heads
        decoder_attention_heads num_encoder_attention_heads num_decoder_attention_heads
        swa_num_attention_heads num_experts num_local_experts n_routed_experts moe_num_experts
        linear_num_heads linear_num_value_heads index_n_heads index_num_heads indexer_n_heads
        mamba_n_heads mamba_num_heads mamba_dt_rank time_step_rank index_topk_blocks
        num_query_groups conf_num_attention_heads index_compression index_num_sink_tokens"""),
    (8, """qk_rope_head_dim qk_nope_head_dim rotary_dim state_size ssm_state_size mamba_d_state
        adapter_rank laurel_rank hc_lowrank gated_norm_rank loop_gate_rank d_rel prompt_length
        hidden_size_per_layer_input index_num_local_tokens"""),
    (16, """head_dim d_kv dim_head kv_channels v_head_dim qk_head_dim swa_head_dim global_head_dim
        attention_head_size linear_head_dim linear_key_head_dim linear_value_head_dim q_lora_rank
        kv_lora_rank o_lora_rank index_head_dim indexer_head_dim query_pre_attn_scalar block_size
        index_block_size router_hidden_size block_multiple_of"""),
    (32, """chunk_size mamba_chunk_size mamba_head_dim local_attn_chunk_length moe_intermediate_size
        lsh_attn_chunk_length expert_ffn_hidden_size shared_expert_intermediate_size
        shared_intermediate_size moe_shared_expert_intermediate_size pronunciation_embed_dim
        shared_experts_intermediate_size shape_embed_dim prompt_mid_dim"""),
    (48, """sliding_window sliding_window_size window_size attention_window_size local_attention
        attention_chunk_size keep_window_size local_attention_window_len index_topk indexer_budget
        local_radius rel_extent floor_scale log_scaling_n_floor"""),
    (64, """hidden_size d_model n_embd emb_dim dim embedding_dim embedding_size embed_dim lru_width
        word_embed_proj_dim input_embedding_size output_embedding_size ple_embed_dim projection_dim
        hidden_size_global backbone_hidden_size out_hidden_size output_channels mamba_d_ssm
        projector_input_dim projector_output_dim vision_output_dim classifier_proj_size"""),
    (96, """intermediate_size ffn_dim d_ff dff d_inner dim_ff ffn_hidden_size feed_forward_size
        encoder_ffn_dim decoder_ffn_dim dense_intermediate_size intermediate_size_mlp mlp_dim
        first_dense_intermediate_size mlp_only_intermediate_size"""),
    (VOCABULARY, """vocab_size decoder_vocab_size vocab_size_per_layer_input unpadded_vocab_size
        encoder_hash_byte_group_vocab ngram_vocab_size_base"""),
    (512, "max_position_embeddings n_positions n_ctx max_seq_len max_target_positions"),
)  # fmt: skip
DEPTHS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers")
FULL, SLIDING = "full_attention", "sliding_attention"
LINEAR, INDEXED = "linear_attention", "indexed_attention"
ROPE, SECTIONS = {"rope_type": "default", "rope_theta": 1e4}, {"mrope_section": [2, 3, 3]}
# By model type, also where it is a part of another model.
# fmt: off
OVERRIDES = {
    "bailing_hybrid": dict(num_expert_group=1, topk_group=1),
    "bamba": dict(attn_layer_indices=[1]),
    "big_bird": dict(num_random_blocks=1),
    "blt": dict(use_cache=False),
    "cohere_compass_text": dict(rope_parameters={"full_attention": ROPE | SECTIONS}),
    "dbrx": dict(attn_config=dict(rope_theta=1e4, clip_qkv=8.0), ffn_config=dict(hidden_size=64)),
    "deepseek_v2": dict(num_experts_per_tok=2, first_k_dense_replace=1),
    "deepseek_v4": dict(compress_rates={"compressed_sparse_attention": 4,
                                        "heavily_compressed_attention": 16},
                        index_topk=8, partial_rotary_factor=0.5),
    "dory": dict(num_hidden_layers=4, layer_types=[SLIDING, FULL] * 2, n_input_layers=1,
                 n_recurrent_layers=2, n_output_layers=1),
    "dots1": dict(n_routed_experts=4, n_shared_experts=1, num_experts_per_tok=2,
                  first_k_dense_replace=1),
    "dots3_note_audio_encoder": dict(adapter_input_size=64, adapter_out_dim=64,
                                     downsample_hidden_size=8),
    "dots3_note_text": dict(swa_num_attention_heads=4, swa_num_key_value_heads=4, swa_head_dim=16,
                            swa_q_lora_rank=16, swa_kv_lora_rank=16, swa_qk_nope_head_dim=8,
                            swa_v_head_dim=16),
    "dots3_note_vision_encoder": dict(adapter_in_dim=64, adapter_out_dim=64),
    "esm": dict(vocab_size=VOCABULARY, pad_token_id=0, position_embedding_type="rotary"),
    "falcon_h1": dict(mamba_d_head=16),
    "flint": dict(mlp_only_layers=[0]),
    "gemma3n_text": dict(num_hidden_layers=4, layer_types=[SLIDING, FULL] * 2, intermediate_size=96,
                         num_kv_shared_layers=2, activation_sparsity_pattern=[0.95, 0.0] * 2),
    "gemma4_text": dict(enable_moe_block=True, num_experts=4, top_k_experts=2,
                        moe_intermediate_size=32),
    "gpt_neo": dict(attention_types=[[["global", "local"], 1]]),
    "granitemoehybrid": dict(layer_types=[LINEAR, FULL]),
    "hrm_text": dict(num_layers_per_stack=None, L_cycles=2),
    "inkling2_loop_text": dict(num_hidden_layers=4, layer_types=["hybrid_sliding", "hybrid"] * 2,
                               n_layers_per_attn_res_block=1, loop_layer_index_start=1,
                               loop_layer_index_end=3, loop_num_passes=2),
    "jamba": dict(attn_layer_period=2, attn_layer_offset=1),
    "kolibri1_1": dict(num_hidden_layers=3, layer_types=[SLIDING, INDEXED, INDEXED],
                       index_layers=[1], kv_source_layers=[0, 1, 1], mlp_only_layers=[0],
                       index_num_heads=2, index_pool_size=128),
    "lfm2": dict(layer_types=["conv", FULL], full_attn_idxs=None),
    "lfm2_moe": dict(layer_types=["conv", FULL]),
    "longformer": dict(attention_window=32),
    "mamba2": dict(num_heads=8),
    "minimax_m3_vl_text": dict(layer_types=[FULL, "minimax_m3_sparse"], index_n_heads=2),
    "mllama_text_model": dict(num_hidden_layers=3, cross_attention_layers=[1]),
    "nemotron": dict(num_key_value_heads=2),
    "qwen4_exp_text": dict(indexer_n_heads=4, indexer_kv_heads=1, indexer_head_dim=16,
                           indexer_budget=48, indexer_compress_ratio=4, ple_layer_ids=[1],
                           eos_token_id=2),
    "qwen4_moe_text": dict(ple_layer_ids=[1], eos_token_id=2),
    "recurrent_gemma": dict(num_hidden_layers=3),
    "reformer": dict(axial_pos_shape=(14, 16), axial_pos_embds_dim=(16, 48), hash_seed=0,
                     attn_layers=["local", "lsh"], num_buckets=4),
    "xlstm": dict(hidden_size=128, embedding_dim=128, use_cache=False, mode="train"),
    "xmod": dict(default_language="en_XX"),
    "zamba": dict(num_hidden_layers=3, layers_block_type=[LINEAR, "hybrid", "hybrid"]),
    "zaya": dict(num_experts_per_tok=1, layer_types=["hybrid", "hybrid_sliding"],
                 sliding_window=48),
    **dict.fromkeys(("hunyuan_v1_dense", "hunyuan_v1_moe", "ministral"), dict(head_dim=16)),
    **dict.fromkeys(("t5", "longt5", "switch_transformers"), dict(decoder_start_token_id=1)),
}
# fmt: on
# These need whole chunks.
LENGTHS = {"reformer": 224, "xlstm": 224}
ENCODERS = "bert roberta modernbert deberta-v2 distilbert albert longformer big_bird esm"
ENCODER_DECODERS = "t5 longt5 bart marian switch_transformers t5gemma"


def shrink(config, special=None, /, **overrides):
    """A tiny configuration with each kind of layer that `config` has.

    A dictionary in `overrides` holds the overrides of the sub-configuration of that name.
    """
    special = {} if special is None else special
    overrides = OVERRIDES.get(config.model_type, {}) | overrides
    defaults = {field.name: field.default for field in dataclasses.fields(config) if field.init}
    values = {name: vars(config).get(config.attribute_map.get(name, name)) for name in defaults}
    small = _layers(values)
    for name, value in values.items():
        if isinstance(value, transformers.PreTrainedConfig):
            small[name] = shrink(value, special, **overrides.pop(name, {}))
        elif name in SIZES and type(value) in (int, float) and value > 0:
            small[name] = SIZES[name]
        elif re.search(r"_token_(id|index)$", name) and value is not None:
            ids = {"pad": 0, "bos": 1, "eos": 2, "decoder_start": 1}
            kind = name.rsplit("_token_", 1)[0]
            small[name] = ids[kind] if kind in ids else special.setdefault(kind, 3 + len(special))
        elif RATE.search(name) and type(value) is float:
            small[name] = 0.0
        elif name not in small and value is not None and defaults[name] is not None:
            small[name] = value if defaults[name] is dataclasses.MISSING else defaults[name]
    if values.get("kv_lora_rank") and "num_key_value_heads" in small:
        small |= {"num_key_value_heads": 4} | ({"head_dim": 8} if "head_dim" in small else {})
    if "sliding_attention" in (small.get("layer_types") or ()) and "sliding_window" in values:
        small["sliding_window"] = SIZES["sliding_window"]
    return type(config)(**small | overrides)


def _layers(values):
    """The depth and the per-layer lists, cut to the first layer of each kind and 2 at least."""
    name = next((name for name in DEPTHS if values.get(name)), None)
    if not name:
        return {}
    depth = values[name]
    lists = {k: v for k, v in values.items() if isinstance(v, list | tuple) and len(v) == depth > 2}
    kinds = [[v[i] for k, v in lists.items() if re.search("type|rope", k)] for i in range(depth)]
    kept = [i for i, kind in enumerate(kinds) if kinds.index(kind) == i]
    kept = kept if len(kept) > 1 else [0, depth - 1]
    small = {key: [value[i] for i in kept] for key, value in lists.items()}
    dense = [k for k in ("first_k_dense_replace", "num_dense_layers") if values.get(k)]
    return small | dict.fromkeys(dense, 1) | {name: len(kept)}


def tiny(kind, **overrides):
    return shrink(transformers.AutoConfig.for_model(kind), **overrides)


def words(*shape):
    return torch.randint(FIRST_WORD, VOCABULARY, shape)


def text_model(auto, kind, /, **overrides):
    model = getattr(transformers, auto).from_config(tiny(kind, **overrides))
    ids = words(1, LENGTHS.get(kind, TOKENS))
    return model, {"input_ids": ids, "labels": ids}


def causal(kind, /, **overrides):
    if hasattr(transformers.CONFIG_MAPPING[kind], "is_decoder"):
        overrides = {"is_decoder": True} | overrides
    return text_model("AutoModelForCausalLM", kind, **overrides)


def assistant(kind):
    """Gemma 4's drafter reads the hidden states, keys and values of the main model."""
    text = tiny(kind.replace("assistant", "text"), enable_moe_block=False)
    text.num_kv_shared_layers = text.num_hidden_layers
    text.hidden_size_per_layer_input = text.vocab_size_per_layer_input = 0
    config = transformers.AutoConfig.for_model(kind, text_config=text, backbone_hidden_size=64)
    model, shared = transformers.AutoModelForCausalLM.from_config(config), {}
    for layer_type, layer in zip(text.layer_types, model.model.layers, strict=True):
        shared[layer_type] = tuple(torch.randn(2, 1, 2, TOKENS, layer.self_attn.head_dim))
    return model, {"inputs_embeds": torch.randn(1, TOKENS, 128), "shared_kv_states": shared}


def music(kind):
    """The decoder alone, over 4 codebooks."""
    config = tiny(f"{kind}_decoder")
    model = transformers.MODEL_FOR_CAUSAL_LM_MAPPING[transformers.CONFIG_MAPPING[kind]](config)
    return model, {"input_ids": words(4, TOKENS), "encoder_hidden_states": torch.randn(1, 11, 64)}


def captioner(kind):
    """GIT's loss expects an image before the text."""
    model, inputs = causal(kind, vision_config={"image_size": 32})
    return model, inputs | {"pixel_values": torch.randn(1, 3, 32, 32)}


# Causal models that need more than token ids.
BUILDERS = {
    "gemma4_assistant": assistant,
    "gemma4_unified_assistant": assistant,
    "git": captioner,
    "musicgen": music,
    "musicgen_melody": music,
}


def cases():
    for kind in modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES:
        build = functools.partial(BUILDERS.get(kind, causal), kind)
        yield Case(kind, "causal language", build, text=kind not in BUILDERS)
    for family, suffix, auto, kinds in (
        ("text encoder", "masked", "AutoModelForMaskedLM", ENCODERS),
        ("encoder-decoder", "seq2seq", "AutoModelForSeq2SeqLM", ENCODER_DECODERS),
    ):
        for kind in kinds.split():
            build = functools.partial(text_model, auto, kind)
            yield Case(f"{kind}:{suffix}", family, build, text=True)
