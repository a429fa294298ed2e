"""Trains a tiny text-to-video model with sequence parallelism, then generates from pure noise.

python video.py                                one process
torchrun --nproc-per-node 2 video.py           two workers
seqctl run -n 2 -w 4 -- python video.py        four workers on two daemons

The model is a diffusion transformer in the manner of Open-Sora's STDiT, trained by rectified flow.
It is only large enough to reproduce the scenes that it was trained on.
"""

import argparse
import json
import time
from dataclasses import dataclass
from pathlib import Path

import media
import torch
from torch import Tensor, nn
from tqdm import tqdm

import seqsync.torch
from seqsync.torch import Context, Mask, Step

SIZE, FPS = (72, 128), 10  # height and width in pixels; frames a second
PATCH = 2, 4, 4  # frames, rows and columns of a token
PATCH_VALUES = 3 * PATCH[0] * PATCH[1] * PATCH[2]
ROWS, COLUMNS = SIZE[0] // PATCH[1], SIZE[1] // PATCH[2]
WIDTH, HEADS, LAYERS, WAVES = 128, 2, 4, 128
CLIP = media.CACHE / "cockatoo.mp4"  # from imageio, BSD-2-Clause
CLIP_SCENES = [  # caption, start in seconds, frames
    ("a cockatoo leans towards the camera", 0.4, 14),
    ("a cockatoo turns its head and raises its crest", 10.9, 10),
]


@dataclass
class Scene:
    caption: str
    frames: Tensor  # [frames, height, width, 3]

    def __post_init__(self) -> None:
        self.words = self.caption.casefold().split()
        grid = self.frames.view(-1, PATCH[0], ROWS, PATCH[1], COLUMNS, PATCH[2], 3)
        self.tokens = grid.permute(0, 2, 4, 1, 3, 5, 6).reshape(-1, PATCH_VALUES)


def to_frames(tokens: Tensor) -> Tensor:
    grid = tokens.view(-1, ROWS, COLUMNS, *PATCH, 3)
    return grid.permute(0, 3, 1, 4, 2, 5, 6).reshape(-1, *SIZE, 3)


def heads(x: Tensor, parts: int) -> tuple[Tensor, ...]:
    """[tokens, parts * WIDTH] -> `parts` tensors of [tokens, HEADS, head_dim]"""
    return torch.unflatten(x, 1, (parts, HEADS, -1)).unbind(1)


class Block(nn.Module):
    """Attention within frames or across them, cross-attention to the caption, and an MLP."""

    def __init__(self, temporal: bool) -> None:
        super().__init__()
        self.temporal = temporal
        self.norms = nn.ModuleList(nn.LayerNorm(WIDTH) for _ in range(3))
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.q, self.kv = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 2 * WIDTH)
        self.mlp = nn.Sequential(
            nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH)
        )

    def forward(self, step: Step, x: Tensor, text: Tensor) -> Tensor:
        y = self.norms[0](x)
        if self.temporal:  # each rank trades its frames for a part of every frame, and back
            # The tensors keep the shape [tokens, ...]; only the tokens that a rank holds change.
            y = step.temporal_attention(*heads(self.qkv(step.to_temporal(y)), 3))
            y = step.to_spatial(y)
        else:
            y = step.attention(*heads(self.qkv(y), 3))
        x = x + self.out(y.flatten(1))
        y = step.cross_attention(*heads(self.q(self.norms[1](x)), 1), *heads(self.kv(text), 2))
        x = x + y.flatten(1)
        result: Tensor = x + self.mlp(self.norms[2](x))
        return result


class Model(nn.Module):
    """Predicts the clean patches of noisy videos."""

    waves: Tensor

    def __init__(self, scenes: list[Scene]) -> None:
        super().__init__()
        words = sorted({word for scene in scenes for word in scene.words})
        self.vocabulary = {word: index for index, word in enumerate(words)}
        self.word = nn.Embedding(len(words), WIDTH)
        self.word_position = nn.Embedding(max(len(scene.words) for scene in scenes), WIDTH)
        # Fourier features of a token's position: random frequencies for frame, row and column.
        self.register_buffer("waves", torch.randn(3, WAVES) * torch.tensor([[0.5], [0.4], [0.4]]))
        self.position, self.patch = nn.Linear(2 * WAVES, WIDTH), nn.Linear(PATCH_VALUES, WIDTH)
        self.time = nn.Sequential(nn.Linear(1, WIDTH), nn.SiLU(), nn.Linear(WIDTH, WIDTH))
        self.blocks = nn.ModuleList(Block(temporal=i % 2 == 1) for i in range(LAYERS))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, PATCH_VALUES))

    def forward(self, step: Step, noisy: Tensor, t: Tensor, scenes: list[Scene]) -> Tensor:
        """`noisy` and its noise level `t` are shards, with a row for each token of this rank."""
        text = torch.cat([self.embed(scene.words) for scene in scenes])  # whole on every rank
        index = step.positions
        where = torch.stack(
            [index // (ROWS * COLUMNS), index // COLUMNS % ROWS, index % COLUMNS], 1
        )
        angles = where.float() @ self.waves
        x = self.position(torch.cat([angles.sin(), angles.cos()], 1))
        # The noisier the input, the less it counts: pure noise says nothing about the result.
        x = x + self.patch((1 - t) * noisy) + self.time(t)
        for block in self.blocks:
            x = block(step, x, text)
        result: Tensor = self.head(x)
        return result

    def embed(self, words: list[str]) -> Tensor:
        ids = torch.tensor([self.vocabulary[word] for word in words])
        result: Tensor = self.word(ids) + self.word_position.weight[: len(ids)]
        return result


def begin(context: Context, scenes: list[Scene]) -> Step:
    """Plans a batch of videos of different lengths. `step.attention` stays within a frame."""
    lengths, captions = [len(s.tokens) for s in scenes], [len(s.words) for s in scenes]
    data = [s.tokens for s in scenes]  # it is an error if the ranks have different batches
    return context.step(lengths, Mask.frames(ROWS * COLUMNS), context_lengths=captions, batch=data)


def train(context: Context, model: Model, scenes: list[Scene], steps: int) -> list[float]:
    """All ranks have the same random state, so they draw the same noise and keep their part."""
    optimizer = torch.optim.AdamW(model.parameters(), 4e-3, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda i: min((i + 1) / 20, 1, 1.5 * (1 - i / steps))
    )
    losses, bar = [], tqdm(range(steps), "training", unit="step", disable=seqsync.torch.rank() > 0)
    for _ in bar:
        batch = [scenes[i] for i in sorted(torch.randperm(len(scenes))[:2].tolist())]
        videos = torch.cat([scene.tokens for scene in batch])
        levels = 1 - torch.rand(len(batch), 1) ** 3  # mostly near 1, which is pure noise
        with begin(context, batch) as step:
            clean, noise = step.shard(videos), step.shard(torch.randn_like(videos))
            t = levels[step.sequence_ids]
            predicted = model(step, torch.lerp(clean, noise, t), t, batch)
            loss = step.mean((predicted - clean).square())
        loss.backward()  # every rank gets the gradient of the whole batch
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        bar.set_postfix(loss=f"{losses[-1]:.5f}", refresh=False)
    return losses


@torch.no_grad()
def generate(context: Context, model: Model, scene: Scene, steps: int = 8) -> Tensor:
    """Follows the flow from noise to a video. It takes only the caption and length of `scene`."""
    with begin(context, [scene]) as step:
        x = step.shard(torch.randn(scene.tokens.shape))
        for left in range(steps, 0, -1):
            clean = model(step, x, torch.full((len(x), 1), left / steps), [scene])
            x = torch.lerp(x, clean, 1 / left)  # an Euler step along the straight path
        return to_frames(step.gather(x)).clamp(-1, 1)


def psnr(frames: Tensor, scene: Scene) -> float:
    return float(10 * torch.log10(4 / (frames - scene.frames).square().mean().clamp(min=1e-10)))


def load_scenes(table: Path | None, longest: int) -> list[Scene]:
    if table:
        entries = [(path, text, 0.0, longest) for path, text in media.read_table(table)]
    elif CLIP.is_file():
        entries = [(CLIP, text, start, min(n, longest)) for text, start, n in CLIP_SCENES]
    else:
        raise media.InputError(f"there is no {CLIP}; run deploy/fetch-clip, {media.OTHER_DATA}")
    scenes = []
    for path, caption, start, count in entries:
        frames = media.read_video(path, SIZE, FPS, start, count)
        padding = [frames[-1:]] * (-len(frames) % PATCH[0])
        scenes.append(Scene(caption, torch.cat([frames, *padding])))
    return scenes


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--data", type=Path, help="CSV with the columns path and text (default: two scenes)")
    add("--frames", type=int, default=16, help=f"most frames to use of a video, at {FPS} fps (16)")
    add("--steps", type=int, default=700, help="training steps, of two videos each (700)")
    add("--out", type=Path, default=Path("out"), help="folder for the results (out)")
    args = parser.parse_args()
    if args.steps < 1 or args.frames < 1:
        parser.error("--steps and --frames must be at least 1")
    try:
        scenes = load_scenes(args.data, args.frames)
        args.out.mkdir(parents=True, exist_ok=True)
    except (media.InputError, OSError) as error:
        parser.error(str(error))

    torch.manual_seed(0)
    model = Model(scenes)
    context = Context(model)  # joins the job; backward() then sums the gradients over the ranks
    started = time.monotonic()
    losses = train(context, model, scenes, args.steps)
    videos = [generate(context, model, scene) for scene in scenes]
    # A control: the same lengths with the previous scene's caption must give other videos.
    swapped = [Scene(scenes[i - 1].caption, scene.frames) for i, scene in enumerate(scenes)]
    controls = [psnr(generate(context, model, scene), scene) for scene in swapped]
    seconds = time.monotonic() - started
    if seqsync.torch.rank() > 0:
        return

    results = []
    for number, (scene, video) in enumerate(zip(scenes, videos, strict=True), 1):
        path = args.out / f"video-{number}.mp4"
        media.write_video(path, video, FPS)
        media.write_contact_sheet(path.with_suffix(".png"), scene.frames, video)
        quality, still = psnr(video, scene), psnr(scene.frames.mean(0), scene)
        results.append({"caption": scene.caption, "psnr_db": quality, "psnr_still_db": still})
        results[-1]["psnr_other_caption_db"] = controls[number - 1]
        print(f"{path}: PSNR {quality:.1f} dB (baseline, the scene's mean frame: {still:.1f} dB)")
    worst = min(map(psnr, videos, scenes))
    summary = {"psnr_generated_db": worst, "seconds": seconds, "videos": results, "losses": losses}
    text = json.dumps(summary, indent=2, ensure_ascii=False)
    (args.out / "summary.json").write_text(text + "\n", "utf-8")


if __name__ == "__main__":
    main()
