"""The files of the examples: text and tables, and through ffmpeg videos, sound and pictures."""

import functools
import itertools
import json
import os
import re
import subprocess
import sys
import unicodedata
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor

RATE, FFT, HOP, BANDS = 8000, 400, 100, 48  # samples a second, a window and a frame; mel bands
SILENCE = -2.0  # of a normalized log-mel frame
# Where deploy/fetch-clip and deploy/fetch-speech put their files.
CACHE = Path(os.environ.get("SEQSYNC_CACHE", Path(__file__).parent / "../../../.cache")).resolve()
OTHER_DATA = "set SEQSYNC_CACHE to the .cache folder of the clone, or pass --data"
QUOTED = '"[^"]*(?:""[^"]*)*"'  # a field of a CSV file
DAMAGE = (  # in the words of ffmpeg
    "Packet corrupt|corrupt decoded frame|Error while decoding stream|File ended prematurely"
    "|partial file|overread|filesize and duration do not match"
)


class InputError(Exception):
    """A file that cannot be used. The message says why."""


def own_device() -> torch.device:
    """This worker's GPU if there is one, and else the CPU."""
    if not torch.cuda.is_available():
        return torch.device("cpu")
    torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", 0)) % torch.cuda.device_count())
    return torch.device("cuda", torch.cuda.current_device())


def _warn(message: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        print(f"warning: {message}", file=sys.stderr)


def read_text(path: Path) -> str:
    """UTF-8 text, without byte order marks. Lines end with LF."""
    remedy = "save it as UTF-8 text, or convert it with iconv -f ITS_ENCODING -t UTF-8"
    try:
        text = path.read_bytes().decode()
    except OSError as error:
        raise InputError(f"cannot read {path}: {error.strerror}") from None
    except UnicodeError as error:
        raise InputError(f"cannot read {path}: {error}; {remedy}") from None
    if "\0" in text:
        raise InputError(f"{path} has NUL bytes; {remedy}")
    return re.sub("\r*\n|\r", "\n", text.replace("\ufeff", ""))


def _rows(path: Path, text: str, delimiter: str, line: int) -> Iterator[tuple[int, list[str]]]:
    """Line numbers and fields, which keep their quotes. The csv module would drop the quotes of
    `"Stop" says a sign`, and the spaces that betray an unquoted comma."""
    row: list[str] = []
    for field, end in re.findall(f"( *{QUOTED} *|[^{delimiter}\n]*)([{delimiter}\n])", text + "\n"):
        if field.lstrip().startswith('"') and not re.fullmatch(QUOTED, field.strip()):
            if field.count('"') % 2 or '\\"' in field:
                raise InputError(f'{path}, line {line}: close the quote; write "" for one inside')
        row.append(field)
        if end == "\n":
            yield line, row
            line, row = line + 1 + "".join(row).count("\n"), []


def _unquote(field: str) -> str:
    field = field.strip()
    return field[1:-1].replace('""', '"').strip() if re.fullmatch(QUOTED, field) else field


def _records(path: Path, *columns: str) -> Iterator[tuple[str, dict[str, str]]]:
    """For each row of a CSV or TSV file, its place for messages and its fields by column."""
    lines = read_text(path).split("\n")
    delimiters = "\t,;|" if path.suffix.lower() == ".tsv" else ",;\t|"
    for top, delimiter in itertools.product(range(len(lines[:20])), delimiters):
        names = [_unquote(name).lower() for name in lines[top].split(delimiter)]
        if all(names.count(column) == 1 for column in columns):
            break  # the lines above the header are titles
    else:
        raise InputError(f"{path} needs a header with one column each for {' and '.join(columns)}")
    (_, header), *rows = _rows(path, "\n".join(lines[top:]), delimiter, top + 1)
    names = [_unquote(name).lower() for name in header]
    after = names.index("text") + 1 if "text" in names else len(names)
    for line, row in rows:
        where, fields = f"{path}, line {line}", [_unquote(field) for field in row]
        if not any(fields):
            continue
        # The rest of a text that was cut at a delimiter lands under no column or under the next.
        unnamed = any(f and not n for n, f in [*itertools.zip_longest(names, fields)][after:])
        if unnamed or (len(row) > len(names) and any(names[after:])):
            raise InputError(f"{where}: more fields than the header; quote the text")
        pair = row[after - 1 : after + 1]
        if len(pair) == 2 and pair[0][:1] not in ' "' and re.match(r" +[^\s\d]", pair[1]):
            if delimiter != "\t" and f"{delimiter} " not in lines[top]:
                raise InputError(f"{where}: the text seems to go on with {pair[1]!r}; quote it")
        yield where, dict(zip(names, fields, strict=False))


def read_table(path: Path) -> list[tuple[Path, str]]:
    """The columns `path` and `text` of a CSV file. Paths are relative to the file, or else to the
    working directory."""

    def find(name: str) -> Path | None:
        spellings = name, name.replace("\\", "/")
        files = [folder / each for folder in (path.parent, Path()) for each in spellings]
        return next(filter(os.path.isfile, files), None)

    table = []
    for where, fields in _records(path, "path", "text"):
        if not fields.get("path") or not fields.get("text"):
            raise InputError(f"{where}: the path or the text is empty")
        if not (file := find(fields["path"])):
            raise InputError(f"{where}: there is no file {path.parent / fields['path']}")
        if any(map(find, re.findall("\n([^,;\t|\n]+)", fields["text"]))):
            raise InputError(f"{where}: the text takes in the next row; close its quote")
        table.append((file, fields["text"]))
    if not table:
        raise InputError(f"{path} has no row below its header")
    return table


def read_documents(path: Path) -> list[str]:
    """The field `text` of JSON, JSON Lines, CSV or TSV, or else the text between empty lines."""
    if path.suffix.lower() in (".csv", ".tsv"):
        return [fields.get("text", "") for _, fields in _records(path, "text")]
    text, documents = read_text(path), []
    if "json" not in path.suffix.lower() and not re.match(r'\s*(\[\s*)?{\s*"', text):
        return re.split(r"\n\s*\n", text.strip())
    end, decoder, nonblank = 0, json.JSONDecoder(), re.compile(r"\S")
    while start := nonblank.search(text, end):
        try:
            value, end = decoder.raw_decode(text, start.start())
        except json.JSONDecodeError as error:
            raise InputError(f"{path}, line {error.lineno}: not valid JSON: {error.msg}") from None
        for record in value if isinstance(value, list) else [value]:
            document = record.get("text") if isinstance(record, dict) else record
            if not isinstance(document, str):
                line = 1 + text.count("\n", 0, start.start())
                raise InputError(f'{path}, line {line}: {record!r:.60} has no string "text"')
            documents.append(document)
    return documents


def split_words(text: str) -> list[str]:
    """Words in one spelling, without the punctuation between them. Combining marks stay, and so do
    signs that would be spoken."""

    def spelling(c: str) -> str:
        kind = unicodedata.category(c)
        if c in "'\u2018\u2019\u02bc":
            return "'"
        if kind == "Cf" and c != "\u200b":  # invisible, such as a soft hyphen
            return ""
        return " " if kind[0] in "PC" and c not in "_#%&@" else c

    words = unicodedata.normalize("NFC", "".join(map(spelling, text.casefold()))).split()
    return [word.strip("'") for word in words if word.strip("'")]


def _ffmpeg(path: Path, command: str, data: bytes | None = None) -> bytes:
    """Runs ffmpeg with `path` in place of the word FILE."""
    words = [f"file:{path}" if word == "FILE" else word for word in command.split()]
    try:
        done = subprocess.run(
            ["ffmpeg", "-v", "level+warning", "-y", *words], input=data or b"", capture_output=True
        )
    except FileNotFoundError:
        raise InputError("ffmpeg is not installed; on Debian, run apt install ffmpeg") from None
    log = done.stderr.decode(errors="replace")
    errors = "; ".join(re.findall(r"\[(?:error|fatal)\] (.*)", log)[:3])
    if done.returncode != 0 or not (data or done.stdout):
        raise InputError(f"ffmpeg cannot use {path}: {errors or 'it has nothing to read'}")
    # ffmpeg succeeds with what it could read. A WAV file from a pipe only lacks its length.
    damage = re.search(DAMAGE, log.replace(str(path), ""))
    if damage and "maximum wav data size" not in log:
        raise InputError(f"{path} is cut off or damaged (ffmpeg: {damage[0]})")
    if errors:
        _warn(f"{path} may be damaged (ffmpeg: {errors})")
    return done.stdout


def read_video(path: Path, size: tuple[int, int], fps: int, start: float, frames: int) -> Tensor:
    """At most `frames` frames, scaled and cropped: [frames, height, width, 3], from -1 to 1. A
    picture is one frame."""
    height, width = size
    # dar is the aspect ratio on a screen, also if the stored pixels are not square.
    scale = f"scale='max({width},round({height}*dar))':'max({height},round({width}/dar))'"
    filters = f"setpts=PTS-STARTPTS,fps={fps}:eof_action=pass,{scale},crop={width}:{height}"
    numbered = re.search(r"%.*\.(png|jpe?g|webp|bmp|tiff?)$", str(path).lower())
    literal = "-f image2 -pattern_type none" if numbered else ""  # %d in a name is no pattern
    # With -ss before -i, ffmpeg would seek to a frame that some files cannot be decoded from.
    select = f"{literal} -i FILE -ss {start} -frames:v {frames} -vf {filters}"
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
