"""Scores the speech of speech.py with whisper-tiny, which is downloaded from Hugging Face."""

import re
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

import media
from torch import Tensor

MODEL, RATE = "openai/whisper-tiny", 16000
DIGITS = "zero one two three four five six seven eight nine".split()


def word_accuracy(sounds: Iterable[Tensor], sentences: Sequence[list[str]]) -> float:
    """One minus the word error rate. Each sound lasts less than 30 s."""
    from transformers import AutoProcessor, WhisperForConditionalGeneration, logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    processor = AutoProcessor.from_pretrained(MODEL)
    model = WhisperForConditionalGeneration.from_pretrained(MODEL)
    errors = total = 0
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "sound.wav"
        for sound, words in zip(sounds, sentences, strict=True):
            media.write_sound(path, sound)
            samples = media.read_sound(path, RATE).numpy()
            inputs = processor(samples, sampling_rate=RATE, return_tensors="pt")
            ids = model.generate(**inputs, language="en", max_length=8 * len(words))
            heard = processor.batch_decode(ids, skip_special_tokens=True)[0]
            print(f"said:  {' '.join(words)}\nheard: {heard.strip()}")
            said = spell(" ".join(words))
            errors, total = errors + edit_distance(said, spell(heard)), total + len(said)
    return 1 - errors / total


def spell(text: str) -> list[str]:
    """The words of a transcript. Whisper writes spoken digits as numbers, such as 25 or 3rd."""
    text = re.sub(r"(?<=\d)(st|nd|rd|th)\b", "", text.casefold())
    return media.split_words(re.sub(r"\d", lambda digit: f" {DIGITS[int(digit[0])]} ", text))


def edit_distance(a: list[str], b: list[str]) -> int:
    row = list(range(len(b) + 1))
    for i, x in enumerate(a):
        above, row = row, [i + 1]
        for j, y in enumerate(b):
            row.append(min(above[j] + (x != y), above[j + 1] + 1, row[j] + 1))
    return row[-1]
