from vllm_flash_attn3.flash_attn_interface import *  # noqa: F403
