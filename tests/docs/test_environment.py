"""The reference and the developers' page list exactly the variables that seqsync reads."""

import re
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
NAME = r"SEQSYNC_[A-Z0-9_]*[A-Z0-9]"


def names_in(pattern, *globs):
    paths = [path for glob in globs for path in TOP.glob(glob)]
    return {name for path in paths for name in re.findall(pattern, path.read_text())}


def documented_in(page, heading):
    section = (TOP / "docs" / page).read_text().split(f"## {heading}")[1].split("\n## ")[0]
    first_column = re.findall(r"^\|([^|]*)", section, re.M)
    return re.findall(f"`({NAME})`", " ".join(first_column))


def test_the_tables_have_every_variable_and_no_other():
    strings = names_in(f'"({NAME})"', "client/**/*.py", "client/**/*.[ch]", "daemon/**/*.[ch]")
    constants = names_in(rf"#define ({NAME})\b", "include/seqsync/*.h")  # which messages name

    for_users = documented_in("reference/environment.md", "Environment variables")
    for_developers = documented_in("development/testing.md", "Variables for developers")
    assert sorted(for_users + for_developers) == sorted(strings - constants)
