from flash_attn.cute.interface import *  # noqa: F403
