"""The reference lists exactly the variables that seqsync reads."""

import re
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
NAME = r"SEQSYNC_[A-Z0-9_]*[A-Z0-9]"


def names_in(pattern, *globs):
    paths = [path for glob in globs for path in TOP.glob(glob)]
    return {name for path in paths for name in re.findall(pattern, path.read_text())}


def test_the_tables_have_every_variable_and_no_other():
    strings = names_in(f'"({NAME})"', "client/**/*.py", "client/**/*.[ch]", "daemon/**/*.[ch]")
    constants = names_in(rf"#define ({NAME})\b", "include/seqsync/*.h")  # which messages name

    page = (TOP / "docs/reference/environment.md").read_text()
    section = page.split("## Environment variables")[1].split("\n## ")[0]
    first_column = re.findall(r"^\|([^|]*)", section, re.M)
    documented = re.findall(f"`({NAME})`", " ".join(first_column))
    assert sorted(documented) == sorted(strings - constants)
