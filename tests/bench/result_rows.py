"""The rows that benchmarks print and write as JSON."""

import json
import platform
import statistics
from pathlib import Path

import torch


def row(name, values, unit, target=None, value=None, is_minimum=False):
    """`values` are those of the rounds. The row has their median, unless a `value` is given."""
    value = statistics.median(values) if value is None else value
    if target is None:
        ok = None
    else:
        ok = value >= target if is_minimum else 0 < value <= target
    return {
        "name": name,
        "value": value,
        "unit": unit,
        "spread": (max(values) - min(values)) / value if value else 0,
        "target": target,
        "ok": ok,
    }


def ratio_row(name, values, references, target=None):
    ratios = [value / reference for value, reference in zip(values, references, strict=True)]
    return row(name, ratios, "ratio", target)


def print_row(row):
    line = f"{row['name']:64}{row['value']:8.2f} {row['unit']:8}spread {row['spread']:4.0%}"
    if row["target"] is not None:
        line += f"  target {row['target']}, {'met' if row['ok'] else 'MISSED'}"
    print(line, flush=True)


def finish(rows, path, gpu):
    """Writes the rows to `path`, unless it is None. Returns the benchmark's exit status."""
    if path:
        machine = {"system": platform.platform(), "torch": torch.__version__, "gpu": gpu}
        Path(path).write_text(json.dumps({"machine": machine, "rows": rows}, indent=1))
    return 1 if any(each["ok"] is False for each in rows) else 0
