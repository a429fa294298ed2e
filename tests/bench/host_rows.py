"""The rows that `host_time.py` prints."""

import statistics


def row(name, values, unit, target=None, value=None):
    """`values` are those of the rounds. The row has their median, unless a `value` is given."""
    value = statistics.median(values) if value is None else value
    return {
        "name": name,
        "value": value,
        "unit": unit,
        "spread": (max(values) - min(values)) / value if value else 0,
        "target": target,
        "ok": None if target is None else 0 < value <= target,
    }


def ratio_row(name, values, references, target=None):
    ratios = [value / reference for value, reference in zip(values, references, strict=True)]
    return row(name, ratios, "ratio", target)
