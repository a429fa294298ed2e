"""The examples' readers give the right result or an error with its cause, and lose nothing."""

import subprocess
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[3] / "client" / "python" / "examples"))

import media  # noqa: E402
import recognize  # noqa: E402

DISC = "color=black:s=320x180:d=1,format=gray,geq=lum='255*lt(hypot(X-160,Y-90),36)',format=yuv420p"


def make(path, source, options=""):
    """Needs ffmpeg, which deploy/install-deps installs."""
    command = "ffmpeg", "-v", "error", "-nostdin", "-f", "lavfi", "-i", source, *options.split()
    subprocess.run([*command, path], check=True)
    return path


def frames(path):
    return media.read_video(path, (72, 128), 10, 0.0, 16)


def write(path, data):
    path.write_bytes(data if isinstance(data, bytes) else data.encode())
    return path


def captions(folder, data):
    (folder / "a.mp4").touch()
    return [text for _, text in media.read_table(write(folder / "t.csv", data))]


@pytest.mark.parametrize(
    "filters",
    [
        "scale=720:576,setsar=64/45",  # a DVD
        "scale=240:180,setsar=4/3",  # HDV
        "transpose,scale=360:320,setsar=1/2",  # portrait
        "pad=640:180:160,setsar=0",  # wider than the result, with no stated pixel shape
    ],
)
def test_a_disc_stays_round(tmp_path, filters):
    white = frames(make(tmp_path / "v.mp4", DISC, f"-vf {filters}"))[0].amin(2) > 0
    assert int(white.any(1).sum()) == pytest.approx(int(white.any(0).sum()), abs=1)


@pytest.mark.parametrize("name", ["p.png", "p.JPG", "p.gif", "one frame.mp4", "100%d.png"])
def test_a_picture_is_one_frame(tmp_path, name):
    path = make(tmp_path / f"made{Path(name).suffix}", DISC, "-frames:v 1").rename(tmp_path / name)
    assert frames(path).shape == (1, 72, 128, 3)


@pytest.mark.parametrize("suffix", ["mp4", "mkv", "avi", "jpg", "wav", "mp3", "flac"])
def test_a_cut_off_file_is_refused(tmp_path, suffix, capsys):
    sound = suffix in ("wav", "mp3", "flac")
    source = "anoisesrc=d=1:seed=1" if sound else "testsrc=s=64x36:d=1,noise=alls=50:allf=t"
    options = {"mp4": "-movflags faststart", "jpg": "-frames:v 1"}.get(suffix, "")
    path, read = make(tmp_path / f"f.{suffix}", source, options), (frames, media.read_sound)[sound]
    assert len(read(path)) == (media.RATE if sound else 1 if suffix == "jpg" else 10)
    assert not capsys.readouterr().err
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 3 // 4])
    with pytest.raises(media.InputError, match="cut off or damaged"):
        read(path)


def test_a_recording_that_does_not_state_its_length_is_whole(tmp_path):
    path = make(tmp_path / "piped.wav", "sine=d=1", "-seekable 0")
    assert b"data\xff\xff\xff\xff" in path.read_bytes()
    assert len(media.read_sound(path)) == media.RATE


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_utf_8_is_read_with_any_line_ends(tmp_path, encoding, newline):
    text = "un café\n\n“Größe” – 5 €\n"
    path = write(tmp_path / "t", text.replace("\n", newline).encode(encoding))
    assert media.read_text(path) == text


@pytest.mark.parametrize(
    "data",
    [
        "собака".encode("cp1251"),
        "小狗在跑".encode("gbk"),
        "café".encode() + "café".encode("cp1252"),
        "a dog".encode("utf-16-le"),
        "a dog".encode("utf-16"),
        "café".encode("cp1252"),
    ],
)
def test_other_encodings_are_not_guessed(tmp_path, data):
    with pytest.raises(media.InputError, match="save it as UTF-8"):
        media.read_text(write(tmp_path / "t", data))


@pytest.mark.parametrize(
    "data, caption",
    [
        ('path,text\na.mp4,"a dog, running" \n', "a dog, running"),
        ('path\ttext\na.mp4\t"Stop" says a sign\n', '"Stop" says a sign'),
        ('path,text\na.mp4,a 12" record', 'a 12" record'),
        ('"path","text"\n"a.mp4","a ""big""\r\ndog"', 'a "big"\ndog'),
        ("sep=;\nMy clips\n\nText;Path\nsnow, at night;a.mp4\n;\n", "snow, at night"),
        (",path,text,\n0,.\\a.mp4,snow,,\n", "snow"),
        ("path, text, source\na.mp4, snow, my camera", "snow"),
        ("path,text,fps\na.mp4,snow", "snow"),
    ],
)
def test_tables_as_people_write_them_are_read(tmp_path, data, caption):
    assert captions(tmp_path, data) == [caption]


@pytest.mark.parametrize(
    "data, message",
    [
        ("", "needs a header"),
        ("file,caption\na.mp4,snow", "needs a header"),
        ("path,text,text\na.mp4,snow,rain", "needs a header"),
        ("path,text\n", "no row"),
        ("path,text\na.mp4,snow, at night", "line 2: more fields"),
        ("path,text,\na.mp4,snow,at night", "line 2: more fields"),
        ("path,text,fps\na.mp4,snow,at night,", "line 2: more fields"),
        ("path,text,fps\na.mp4,snow, at night", "line 2: the text seems to go on with ' at night'"),
        ('path,text\na.mp4,"snow', "line 2: close the quote"),
        ('path,text\na.mp4,"a \\"big\\" dog"', "line 2: close the quote"),
        ('path,text\na.mp4,"snow\na.mp4,rain"', "line 2: the text takes in the next row"),
        ('title\npath,text\na.mp4,"two\nlines"\na.mp4,', "line 5: the path or the text is empty"),
        ("path,text\nb.mp4,snow", "line 2: there is no file"),
    ],
)
def test_a_bad_table_is_refused_with_its_cause(tmp_path, data, message):
    with pytest.raises(media.InputError, match=message):
        captions(tmp_path, data)


@pytest.mark.parametrize(
    "name, data",
    [
        ("text", '{"text": "One, 1."}\n\n{"id": 2, "text": "Two."}\n'),
        ("t.txt", '[\n {"text": "One, 1."},\n\n {"text": "Two."}\n]'),
        ("t.jsonl", '{\n "text": "One, 1."\n}\n"Two."'),
        ("t.csv", 'id,text\n1,"One, 1."\n2,Two.\n'),
        ("t.tsv", "text\nOne, 1.\nTwo.\n"),
        ("text", "One, 1.\r\n \r\nTwo.\r\n".encode("utf-8-sig")),
    ],
)
def test_documents_stay_apart(tmp_path, name, data):
    assert media.read_documents(write(tmp_path / name, data)) == ["One, 1.", "Two."]


def test_prose_may_begin_with_a_bracket(tmp_path):
    assert media.read_documents(write(tmp_path / "t", "[1] One.\n\n{2}")) == ["[1] One.", "{2}"]


@pytest.mark.parametrize(
    "data, message",
    [
        ('{"text": "One."}\n{"text": "Tw', "line 2: not valid JSON"),
        ('{"text": "One."}\n{"messages": []}', 'line 2: .*messages.* has no string "text"'),
        (b"PAR1\0\0", "NUL bytes"),
    ],
)
def test_bad_documents_are_refused_with_their_cause(tmp_path, data, message):
    with pytest.raises(media.InputError, match=message):
        media.read_documents(write(tmp_path / "text", data))


@pytest.mark.parametrize(
    "text, words",
    [
        ("दो, दे। नमस्ते", ["दो", "दे", "नमस्ते"]),
        ("FU\u0308NF f\u00fcnf", ["f\u00fcnf"] * 2),
        ("don\u2019t 'don't' \u2018nine\u2019", ["don't", "don't", "nine"]),
        ("twenty-one\u00a0Fri\u00adday!", ["twenty", "one", "friday"]),
        ("five + two %", ["five", "+", "two", "%"]),  # unknown words, and not silence
    ],
)
def test_words_keep_their_marks_and_have_one_spelling(text, words):
    assert media.split_words(text) == words
    assert recognize.spell(text) == words
