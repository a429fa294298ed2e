"""The C trainer of build/release as users run it, and its checkpoints in `safetensors`."""

import json
import os
import pty
import select
import struct
import subprocess
from pathlib import Path

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

TOP = Path(__file__).resolve().parents[3]
BUILD = TOP / "build/release"
RELEASED = TOP / "tests/compat/data/55742d4.checkpoint"
DEADLINE_SECONDS = 120
# The options that wrote RELEASED, in tests/compat/run.sh.
COMMAND = [
    str(BUILD / "client/ctl/seqctl"),
    *"run -q --nodes 2 --workers 2 --prefix never --".split(),
    str(BUILD / "client/trainer/seqsync-trainer"),
    *"--task text --text text --tokens 256 --width 4 --layers 1 --heads 1 --steps 20".split(),
    *"--warmup 2 --lr 0.03 --placement zigzag --no-evaluation --out out".split(),
]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SEQSYNCD", str(BUILD / "daemon/seqsyncd"))
    Path("text").write_text("".join(f"{n} times {n} is {n * n}.\n\n" for n in range(1, 201)))


def train(*options: str, status: int = 0) -> str:
    run = subprocess.run(
        [*COMMAND, *options], capture_output=True, text=True, timeout=DEADLINE_SECONDS
    )
    assert run.returncode == status, run.stderr
    return run.stderr


def metadata(path: str) -> dict[str, str]:
    with safe_open(path, "numpy") as file:
        return dict(file.metadata())


def test_safetensors_reads_and_rewrites_a_checkpoint() -> None:
    train("--stop-after", "10", "--save", "saved")
    tensors = load_file("saved")
    summary = json.loads(Path("out/summary.json").read_text())
    assert tensors["losses"].tolist() == pytest.approx(summary["distributed_loss"], rel=1e-8)
    assert tensors["model.embed.bytes"].shape == (256, 4)
    assert tensors["exp_avg.blocks.0.qkv_w"].shape == (12, 4)
    assert tensors["exp_avg_sq.head.out_b"].shape == (256,)
    assert tensors["model.head.out_w"].dtype == np.float32
    parameters = sum(t.size for name, t in tensors.items() if name.startswith("model."))
    assert parameters == summary["parameters"]

    save_file(tensors, "copy", metadata("saved"))
    assert "warning" not in train("--stop-after", "10", "--resume", "copy", "--save", "again")
    assert Path("again").read_bytes() == Path("saved").read_bytes()

    save_file(tensors, "newer", {**metadata("saved"), "seqsync_trainer_format": "4"})
    before = Path("newer").read_bytes()
    assert "newer checkpoint format, 4" in train("--checkpoint", "newer", status=65)
    assert Path("newer").read_bytes() == before


def test_every_value_of_a_released_checkpoint_is_loaded() -> None:
    train("--stop-after", "10", "--resume", str(RELEASED), "--save", "converted")
    old, new = RELEASED.read_bytes(), Path("converted").read_bytes()
    assert new[8 + struct.unpack_from("<Q", new)[0] :] == old[96:-8]
    steps, updates, _, _, *samples = struct.unpack_from("<6Q", old, 48)
    keys = "steps", "updates", "sample_count", "sample_digest"
    assert [int(metadata("converted")[key]) for key in keys] == [steps, updates, *samples]

    Path("damaged").write_bytes(old[:5000] + bytes([old[5000] ^ 1]) + old[5001:])
    assert "checksum does not match" in train("--resume", "damaged", status=65)


def test_resuming_names_what_differs() -> None:
    train("--stop-after", "2", "--checkpoint", "saved")
    Path("moved").write_text(Path("text").read_text(), encoding="utf-8-sig", newline="\r\n")
    assert "warning" not in train("--resume", "saved", "--text", "moved", "--split", "keys")

    Path("text").write_text(Path("text").read_text().replace("times", "TIMES"))
    warnings = train("--checkpoint", "saved", "--lr", "0.01", "--quiet").splitlines()
    assert [line.split()[1] for line in warnings] == ["--text", "--lr"]
    assert warnings[1].endswith("saved with 0.03, now 0.01")


def test_a_mistyped_resume_path_fails() -> None:
    assert "No such file" in train("--resume", "svaed", "--save", "svaed", status=66)
    assert not Path("svaed").exists()


def test_held_out_text_without_targets_is_refused() -> None:
    Path("text").write_text("two words\n\n" * 15 + "a\n")
    command = [word for word in COMMAND if word != "--no-evaluation"]
    run = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_SECONDS)
    assert run.returncode == 65
    assert "nothing to predict" in run.stderr


@pytest.mark.parametrize(
    "option, status", [("--text", 66), ("--checkpoint", 0), ("--resume", 66), ("--mask", 64)]
)
def test_control_characters_are_escaped(option: str, status: int) -> None:
    said = train(option, "a\x1b[2J\x9bb", status=status)
    assert r"a\x1b[2J\u009bb" in said
    assert not {"\x1b", "\x9b"} & set(said)


def test_ctrl_c_on_the_terminal_of_seqctl_run_saves() -> None:
    terminal, theirs = pty.openpty()
    command = ["setsid", "--ctty", "env", "--default-signal=INT", *COMMAND]
    command += ["--steps", "1000000", "--save", "saved"]
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as run:
        try:
            shown = b""
            for awaited, keys in (b"tokens/s", b"\x03"), (b"saved to saved", b""):
                while awaited not in shown:
                    assert select.select([terminal], [], [], DEADLINE_SECONDS)[0], shown
                    shown += os.read(terminal, 65536)
                os.write(terminal, keys)
            assert run.wait(DEADLINE_SECONDS) in (130, -2)
        finally:
            run.kill()
            os.close(terminal)
            os.close(theirs)
    assert f"stopped by SIGINT after step {len(load_file('saved')['losses'])} ".encode() in shown
