"""A stand-in with the signature of st-attn 0.0.7."""

from video_formula import require_plain, sliding_tile


def sliding_tile_attention(
    q_all, k_all, v_all, window_size, text_length, has_text=True, dit_seq_shape="30x48x80"
):
    require_plain(locals())
    assert (text_length, has_text, dit_seq_shape) == (0, False, "18x48x80")
    return sliding_tile(q_all, k_all, v_all, window_size)
