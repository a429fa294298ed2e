"""A sample of the models of tests/bench/models."""

# By nodes and ranks.
CASES = {
    (1, 1): "llama mamba2 Flux plain:conformer",
    (1, 2): """qwen3_5_text deepseek_v3 t5:seq2seq whisper:speech vits qwen2_vl:image HunyuanVideo
        LTX2Video StableAudioDiT plain:nanogpt plain:encoder""",
    (1, 3): "nemotron_h modernbert:masked wav2vec2 CogVideoX SD3 plain:unet plain:stdit",
    (2, 4): "gemma3:image parakeet_ctc Mochi plain:moe",
    (2, 5): "gpt_oss Wan plain:linear-attention plain:conformer",
}
