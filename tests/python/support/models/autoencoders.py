"""Tiny video autoencoders."""

SIZES = {"block_out_channels": (8,) * 4, "layers_per_block": 1, "norm_num_groups": 2}
VAES = {
    "Wan": {"base_dim": 8, "z_dim": 4, "dim_mult": [1] * 4, "num_res_blocks": 1},
    "CogVideoX": SIZES,
    "HunyuanVideo": SIZES,
}
