"""Trains a tiny text-to-speech model with sequence parallelism, then speaks.

python speech.py --say "today friday june five"      one process
torchrun --nproc-per-node 2 speech.py                two workers
seqctl run -n 2 -w 4 -- python speech.py             four workers on two daemons
python speech.py --load out/speech.pt --say "nine"   without training again

The model turns noise into mel frames by flow matching, and Griffin-Lim turns these into sound. It
is only large enough to reproduce the words that it was trained on, in any order. The default words
were recorded by Allison Smith for Asterisk (CC-BY-SA-3.0).
"""

import argparse
import json
import pickle
import random
import re
import time
from pathlib import Path

import media
import torch
from media import split_words
from recognize import word_accuracy
from torch import Tensor, nn
from torch.nn import functional as F
from tqdm import tqdm

import seqsync.torch
from seqsync.torch import Context, Step

FRAMES = 2  # mel frames of a token
TOKEN_VALUES = FRAMES * media.BANDS
TOKENS_A_SECOND = media.RATE // (FRAMES * media.HOP)
WIDTH, HEADS, LAYERS, TAPS = 128, 2, 3, 31
WORDS = media.CACHE / "speech" / "words.csv"


class Voice:
    """One recording of each word. A word always lasts as long as its recording."""

    def __init__(self, table: Path) -> None:
        self.mel: dict[str, Tensor] = {}
        rows = media.read_table(table)
        for path, text in rows:
            word, *others = split_words(text) or [""]
            if others or not word or word in self.mel:
                raise media.InputError(f"{table}: {text!r} is not one word, or is there twice")
            frames = media.to_mel(media.read_sound(path))
            frames = F.pad(frames, (0, 0, 0, -len(frames) % FRAMES), value=media.SILENCE)
            self.mel[word] = frames.reshape(-1, TOKEN_VALUES)
        self.words = list(self.mel)
        # An older speech.pt spells the words without their combining marks and signs.
        self.bare_words = ["".join(re.findall(r"[\w']", text.casefold())) for _, text in rows]

    def join(self, words: list[str], pauses: list[int]) -> tuple[Tensor, Tensor]:
        """For each token of an utterance, its word and place in it; and the recorded tokens."""
        text, mel = [], []
        for word, pause in zip(words, pauses, strict=True):
            number, tokens = 1 + self.words.index(word), self.mel[word]
            text += [(number, place) for place in range(len(tokens))] + [(0, 0)] * pause
            mel.append(F.pad(tokens, (0, 0, 0, pause), value=media.SILENCE))
        return torch.tensor(text), torch.cat(mel)

    def utterance(self, seconds: int) -> tuple[Tensor, Tensor]:
        """Random words for at least `seconds`."""
        words: list[str] = []
        while sum(len(self.mel[word]) for word in words) < seconds * TOKENS_A_SECOND:
            words.append(random.choice(self.words))
        return self.join(words, [random.randrange(6) for _ in words])


class Block(nn.Module):
    """Attention over the whole utterance, a convolution along it, and an MLP."""

    def __init__(self) -> None:
        super().__init__()
        self.norms = nn.ModuleList(nn.LayerNorm(WIDTH) for _ in range(3))
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.conv = nn.Conv1d(WIDTH, WIDTH, TAPS, groups=WIDTH)  # no padding: see forward
        self.mlp = nn.Sequential(
            nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, step: Step, x: Tensor) -> Tensor:
        q, k, v = self.qkv(self.norms[0](x)).unflatten(1, (3, HEADS, -1)).unbind(1)
        x = x + self.out(step.attention(q, k, v).flatten(1))
        # The rows around this rank's tokens come from the ranks that hold them.
        halo = TAPS // 2
        x = x + step.convolve(lambda rows: self.conv(rows.T).T, self.norms[1](x), halo, halo)
        result: Tensor = x + self.mlp(self.norms[2](x))
        return result


class Model(nn.Module):
    """Predicts the clean mel frames of noisy utterances."""

    def __init__(self, voice: Voice) -> None:
        super().__init__()
        self.word = nn.Embedding(1 + len(voice.words), WIDTH)  # 0 is a pause
        self.place = nn.Embedding(max(map(len, voice.mel.values())), WIDTH)
        self.frames = nn.Linear(TOKEN_VALUES, WIDTH)
        self.time = nn.Sequential(nn.Linear(1, WIDTH), nn.SiLU(), nn.Linear(WIDTH, WIDTH))
        self.blocks = nn.ModuleList(Block() for _ in range(LAYERS))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, TOKEN_VALUES))

    def forward(self, step: Step, noisy: Tensor, t: Tensor, text: Tensor) -> Tensor:
        """The arguments are shards: they have a row for each token of this rank."""
        x = self.word(text[:, 0]) + self.place(text[:, 1])  # the word, and the place within it
        # The noisier the input, the less it counts: pure noise says nothing about the result.
        x = x + self.frames((1 - t) * noisy) + self.time(t)
        for block in self.blocks:
            x = block(step, x)
        result: Tensor = self.head(x)
        return result


def train(context: Context, model: Model, voice: Voice, steps: int) -> list[float]:
    """All ranks have the same random state, so they draw the same batch and keep their part."""
    optimizer = torch.optim.AdamW(model.parameters(), 4e-3, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda i: min((i + 1) / 20, 1, 2.5 * (1 - i / steps))
    )
    losses, bar = [], tqdm(range(steps), "training", unit="step", disable=seqsync.torch.rank() > 0)
    for _ in bar:
        texts, mels = zip(voice.utterance(40), voice.utterance(45), strict=True)
        text, mel = torch.cat(texts), torch.cat(mels)
        levels = 1 - torch.rand(len(texts), 1) ** 3  # mostly near 1, which is pure noise
        with context.step([len(each) for each in texts], batch=text) as step:
            clean, noise = step.shard(mel), step.shard(torch.randn_like(mel))
            t = levels[step.sequence_ids]
            predicted = model(step, torch.lerp(clean, noise, t), t, step.shard(text))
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
def speak(context: Context, model: Model, text: Tensor, steps: int = 8) -> Tensor:
    """Follows the flow from noise to mel frames."""
    with context.step(len(text)) as step:
        x = step.shard(torch.randn(len(text), TOKEN_VALUES))
        for left in range(steps, 0, -1):
            clean = model(step, x, torch.full((len(x), 1), left / steps), step.shard(text))
            x = torch.lerp(x, clean, 1 / left)  # an Euler step along the straight path
        return step.gather(x).view(-1, media.BANDS)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--say", metavar="TEXT", help="what to speak (default: all words)")
    add("--data", type=Path, default=WORDS, help="CSV with the columns path and text, a word each")
    add("--steps", type=int, default=400, help="training steps, of two utterances each (400)")
    add("--load", type=Path, help="speak with the speech.pt of an earlier run; do not train")
    add("--score", action="store_true", help="download whisper-tiny to transcribe 120 words")
    add("--out", type=Path, default=Path("out"), help="folder for the results (out)")
    args = parser.parse_args()
    if args.steps < 1:
        parser.error("--steps must be at least 1")
    if args.data == WORDS and not WORDS.is_file():
        parser.error(f"there is no {WORDS}; run deploy/fetch-speech, {media.OTHER_DATA}")
    try:
        voice = Voice(args.data)
        args.out.mkdir(parents=True, exist_ok=True)
    except (media.InputError, OSError) as error:
        parser.error(str(error))
    sentences = [voice.words if args.say is None else split_words(args.say)]
    unknown = [repr(word) for word in sentences[0] if word not in voice.mel]
    if unknown or not sentences[0]:
        problem = f"unknown word {', '.join(unknown)}" if unknown else "--say has no word"
        parser.error(f"{problem}; the model knows: {' '.join(voice.words)}")

    random.seed(0)
    torch.manual_seed(0)
    model = Model(voice)
    if args.load:
        try:
            saved = torch.load(args.load)
            if saved["words"] not in (voice.words, voice.bare_words):
                raise ValueError("it was trained on other words; pass the same --data")
            model.load_state_dict(saved["model"])
        except pickle.UnpicklingError:
            parser.error(f"cannot load {args.load}: it is not a model that speech.py wrote")
        except Exception as error:
            parser.error(f"cannot load {args.load}: {error}")
    context = Context(model)  # joins the job; backward() then sums the gradients over the ranks
    started = time.monotonic()
    losses = [] if args.load else train(context, model, voice, args.steps)
    if args.score:
        sentences += [random.choices(voice.words, k=10) for _ in range(12)]
    utterances = [voice.join(words, [4] * len(words)) for words in sentences]
    spoken = [speak(context, model, text) for text, _ in utterances]
    summary = {"seconds": time.monotonic() - started}
    if seqsync.torch.rank() > 0:
        return

    if not args.load:
        torch.save({"words": voice.words, "model": model.state_dict()}, args.out / "speech.pt")
    media.write_sound(args.out / "speech.wav", media.griffin_lim(spoken[0]))
    media.write_spectrogram(args.out / "speech.png", spoken[0])
    print(f"{args.out / 'speech.wav'}: {' '.join(sentences[0])}")
    if args.score:
        recorded = [mel.view(-1, media.BANDS) for _, mel in utterances]
        for key, mels in ("word_accuracy", spoken), ("word_accuracy_recorded", recorded):
            print("generated speech" if mels is spoken else "recordings through the same vocoder")
            try:
                summary[key] = word_accuracy(map(media.griffin_lim, mels[1:]), sentences[1:])
            except (ImportError, OSError) as error:
                parser.exit(1, f"cannot run whisper-tiny: {error}\nTry again with --load.\n")
            print(f"{key}: {summary[key]:.3f}")
    if losses or args.score:
        text = json.dumps({**summary, "losses": losses}, indent=2)
        (args.out / "summary.json").write_text(text + "\n")


if __name__ == "__main__":
    main()
