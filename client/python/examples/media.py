"""Reads and writes the videos, sound and pictures of video.py and speech.py, through ffmpeg."""

import codecs
import csv
import functools
import io
import os
import subprocess
from pathlib import Path

import torch
from torch import Tensor

RATE, FFT, HOP, BANDS = 8000, 400, 100, 48  # samples a second, a window and a frame; mel bands
SILENCE = -2.0  # of a normalized log-mel frame
# Where deploy/fetch-clip and deploy/fetch-speech put their files.
CACHE = Path(os.environ.get("SEQSYNC_CACHE", Path(__file__).parent / "../../../.cache")).resolve()
OTHER_DATA = "set SEQSYNC_CACHE to the .cache folder of the clone, or pass --data"


class InputError(Exception):
    """A file that cannot be used. The message says why."""


def read_table(path: Path) -> list[tuple[Path, str]]:
    """The columns `path` and `text` of a CSV file. Paths are relative to the file, or else to the
    working directory."""
    try:
        data = path.read_bytes()
        wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        text = data.decode("utf-16" if wide else "utf-8-sig").lstrip()
    except (OSError, UnicodeError) as error:
        raise InputError(f"cannot read {path} as UTF-8 text: {error}") from None
    delimiter = max(",;\t", key=text.partition("\n")[0].count)
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True
    )
    try:
        rows = [(reader.line_num, row) for row in reader if "".join(row).strip()]
    except csv.Error as error:
        raise InputError(f"{path}, line {reader.line_num}: {error}") from None
    names = [name.strip().lower() for name in rows[0][1]] if rows else []
    if names.count("path") != 1 or names.count("text") != 1 or len(rows) < 2:
        raise InputError(f"{path} needs a header with the columns path and text, and a row")
    table = []
    for line, row in rows[1:]:
        if "".join(row[len(names) :]).strip():
            raise InputError(f"{path}, line {line}: more fields than the header; quote the text")
        fields = dict(zip(names, map(str.strip, row), strict=False))
        if not fields.get("path") or not fields.get("text"):
            raise InputError(f"{path}, line {line}: the path or the text is empty")
        files = [path.parent / fields["path"], Path(fields["path"])]
        if not any(map(Path.is_file, files)):
            raise InputError(f"{path}, line {line}: there is no file {files[0]}")
        table.append((next(filter(Path.is_file, files)), fields["text"]))
    return table


def _ffmpeg(path: Path, command: str, data: bytes | None = None) -> bytes:
    """Runs ffmpeg with `path` in place of the word FILE."""
    words = [f"file:{path}" if word == "FILE" else word for word in command.split()]
    try:
        done = subprocess.run(
            ["ffmpeg", "-v", "error", "-y", *words], input=data or b"", capture_output=True
        )
    except FileNotFoundError:
        raise InputError("ffmpeg is not installed; on Debian, run apt install ffmpeg") from None
    if done.returncode != 0 or not (data or done.stdout):
        cause = done.stderr.decode(errors="replace").strip() or "it has nothing to read"
        raise InputError(f"ffmpeg cannot use {path}: {cause}")
    return done.stdout


def read_video(path: Path, size: tuple[int, int], fps: int, start: float, frames: int) -> Tensor:
    """At most `frames` frames, scaled and cropped: [frames, height, width, 3], from -1 to 1."""
    height, width = size
    fit = f"scale={width}:{height}:force_original_aspect_ratio=increase,crop={width}:{height}"
    # With -ss before -i, ffmpeg would seek to a frame that some files cannot be decoded from.
    select = f"-i FILE -ss {start} -frames:v {frames} -vf fps={fps},{fit}"
    data = _ffmpeg(path, f"{select} -f rawvideo -pix_fmt rgb24 -")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).view(-1, *size, 3) / 127.5 - 1


def _write_frames(path: Path, frames: Tensor, fps: int, output: str) -> None:
    pixels = ((frames + 1) * 127.5).round().clamp(0, 255).byte().numpy().tobytes()
    source = f"-f rawvideo -pix_fmt rgb24 -s {frames.shape[2]}x{frames.shape[1]} -r {fps} -i -"
    _ffmpeg(path, f"{source} {output} FILE", pixels)


def write_video(path: Path, frames: Tensor, fps: int) -> None:
    _write_frames(path, frames, fps, "-pix_fmt yuv420p -crf 12")


def write_picture(path: Path, pixels: Tensor) -> None:
    _write_frames(path, pixels[None], 1, "-update 1")


def write_contact_sheet(path: Path, *videos: Tensor) -> None:
    """One row for each video, with up to 8 evenly spaced frames."""
    chosen = torch.linspace(0, len(videos[0]) - 1, min(8, len(videos[0]))).round().long()
    write_picture(path, torch.cat([torch.cat(list(video[chosen]), 1) for video in videos]))


def read_sound(path: Path, rate: int = RATE) -> Tensor:
    data = _ffmpeg(path, f"-i FILE -ac 1 -ar {rate} -f f32le -")
    return torch.frombuffer(bytearray(data), dtype=torch.float32)


def write_sound(path: Path, samples: Tensor) -> None:
    data = samples.clamp(-1, 1).numpy().tobytes()
    _ffmpeg(path, f"-f f32le -ar {RATE} -ac 1 -i - -c:a pcm_s16le FILE", data)


@functools.cache
def _mel_filters() -> Tensor:
    """Triangles that are evenly spaced on the mel scale: [BANDS, frequencies]."""
    mels = torch.log1p(torch.linspace(0, RATE / 2, FFT // 2 + 1) / 700)
    spacing = mels[-1] / (BANDS + 1)
    return (1 - (mels / spacing - torch.arange(1, BANDS + 1)[:, None]).abs()).clamp(min=0)


def _spectrum(samples: Tensor) -> Tensor:
    window = torch.hann_window(FFT)
    return torch.stft(samples, FFT, HOP, window=window, pad_mode="constant", return_complex=True)


def to_mel(samples: Tensor) -> Tensor:
    """Log-mel frames, [frames, BANDS], scaled to lie between SILENCE and about 2."""
    return ((_mel_filters() @ _spectrum(samples).abs()).log() / 2).clamp(min=SILENCE).T


def griffin_lim(mel: Tensor, iterations: int = 60) -> Tensor:
    """Sound with these mel frames. The fast variant is by Perraudin, Balazs and Søndergaard."""
    size = (torch.linalg.pinv(_mel_filters()) @ (2 * mel.T).exp()).clamp(min=0)
    phase = torch.rand(size.shape, generator=torch.Generator().manual_seed(0)) * 2 * torch.pi
    previous = torch.polar(size, phase)
    for _ in range(iterations):
        samples = torch.istft(torch.polar(size, phase), FFT, HOP, window=torch.hann_window(FFT))
        spectrum = _spectrum(samples)
        phase, previous = (spectrum + 0.99 * (spectrum - previous)).angle(), spectrum
    return samples


def write_spectrogram(path: Path, mel: Tensor) -> None:
    """Time runs to the right and frequency upwards; loud is bright."""
    level = ((mel.T.flip(0) - SILENCE) / 4)[..., None]
    pixels = (3 * level - torch.tensor([0, 1, 2])).clamp(0, 1) * 2 - 1
    write_picture(path, pixels.repeat_interleave(4, 0).repeat_interleave(2, 1))
