"""A model that the speech.py of commit a3e76d3 stored, with the explicit API, speaks as it did."""

import sys
from pathlib import Path

import pytest
import torch

sys.path.insert(0, str(Path(__file__).parents[3] / "client" / "python" / "examples"))

import media  # noqa: E402
import speech  # noqa: E402

# The speech.pt of `run(folder, "--steps", 30)` at that commit. The added key "spoken" holds the
# result of `run(folder, "--load", speech.pt)` at that commit.
STORED = Path(__file__).parents[1] / "release" / "speech.pt"
WORDS = "nine", "don't", "दो"  # the last one was stored without its vowel sign


def record(folder):
    for number in range(len(WORDS)):
        samples = torch.arange(2000 + 500 * number) * (0.3 + 0.2 * number)
        media.write_sound(folder / f"{number}.wav", 0.3 * samples.sin())
    rows = "".join(f"{number}.wav,{word}\n" for number, word in enumerate(WORDS))
    (folder / "words.csv").write_text("path,text\n" + rows, "utf-8")


def run(folder, *options):
    """The mel frames that rank 0 speaks."""
    speech.WIDTH, speech.LAYERS, spoken = 8, 2, []
    media.write_spectrogram = lambda path, mel: spoken.extend(mel.tolist())
    sys.argv = ["speech", *map(str, ("--data", folder / "words.csv", "--out", folder, *options))]
    speech.main()
    return spoken


@pytest.mark.prerelease
@pytest.mark.parametrize("workers", [1, 2])
def test_a_stored_model_speaks_as_it_did(ranks, tmp_path, workers):
    record(tmp_path)
    spoken = ranks(run, tmp_path, "--load", STORED, workers=workers)[0]
    torch.testing.assert_close(torch.tensor(spoken), torch.load(STORED)["spoken"])
