"""Run by tests/bench/models."""

import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]
sys.path[:1] = [str(TESTS / "bench"), str(TESTS / "python")]

from model_sweep.cli import main  # noqa: E402

sys.exit(main())
