"""What a user turns on, one after the other, when a batch does not fit."""

from typing import NamedTuple

import seqsync.torch

TILE_TOKENS = 4096  # for real lengths


class Rung(NamedTuple):
    title: str
    has_checkpoints: bool = True
    offloads: bool = False
    has_tiles: bool = False
    keeps_attention: bool = False

    def apply(self, family, model, tile_tokens, **options):
        if self.has_checkpoints:
            family.enable_checkpoints(model, self.offloads)
        return seqsync.torch.parallelize(
            model,
            tile_tokens=tile_tokens if self.has_tiles else None,
            keep_attention=self.keeps_attention,
            **options,
        )


RUNGS = {
    "plain": Rung("no checkpoints", has_checkpoints=False),
    "checkpoints": Rung("checkpoints"),
    "host": Rung("checkpoints on the host", offloads=True),
    "tiles": Rung("+ tile_tokens", offloads=True, has_tiles=True),
    "attention": Rung("+ keep_attention", offloads=True, has_tiles=True, keeps_attention=True),
}
