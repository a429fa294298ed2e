"""The recipes, with their real depths and the sizes at which they run."""

from typing import NamedTuple


class Recipe(NamedTuple):
    module: str  # in recipes/
    unit: str  # of a length
    length: int  # at which it runs
    layers: int  # of the real model
    depths: tuple[int, int] = (2, 3)  # the layers that run
    arguments: tuple[str, ...] = ()
    shards_weights: bool = False


RECIPES = {
    "sft": Recipe("sft", "tokens", 65536, 36),
    "dpo": Recipe("dpo", "tokens", 32768, 36),
    "fsdp2": Recipe("fsdp2", "tokens", 131072, 36, shards_weights=True),
    "zero3": Recipe("zero3", "tokens", 131072, 36, shards_weights=True),
    "qwen3-vl": Recipe("qwen_vl", "frames", 192, 36, (3, 4)),
    # The mock computes the values of each small window, so a long plain job takes minutes.
    "qwen2.5-vl": Recipe("qwen_vl", "frames", 32, 28, arguments=("--version=2.5",)),
    "wan": Recipe("wan", "latent frames", 16, 40),
    "hunyuan": Recipe("hunyuan", "latent frames", 32, 60, (3, 6)),
    "speech": Recipe("speech", "seconds", 1200, 24),
    "ctc": Recipe("ctc", "seconds", 3600, 70),
    "tts": Recipe("tts", "seconds", 1200, 22),
    "tts-lightning": Recipe("tts_lightning", "seconds", 1200, 22),
}
