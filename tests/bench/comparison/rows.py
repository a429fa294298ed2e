"""The table: one row a figure, with the target it is held to and a verdict."""

import json
import statistics

import result_rows


def spread(values):
    """The interquartile range over the median, which ignores a round that was disturbed."""
    middle = statistics.median(values)
    if len(values) < 2 or not middle:
        return 0.0
    low, _, high = statistics.quantiles(values, n=4)
    return (high - low) / abs(middle)


def judged(value, at_least, at_most):
    """The keys that judge a value. Without a target, any value that was measured is "ok"."""
    is_minimum = at_least is not None
    keys = result_rows.verdict(value, at_least if is_minimum else at_most, is_minimum)
    if keys["target"] is None:
        return keys | {"ok": value is not None}
    return keys | {"bound": "at least" if is_minimum else "at most"}


class Rows:
    """The rows so far, told as they come."""

    def __init__(self):
        self.rows = []

    def add(
        self, name, unit, values, at_least=None, at_most=None, value=None, remark=None, sides=()
    ):
        """
        The median of @values (or @value, where it is not their median) against a target, of which
        there may be none. @remark: what there is to say of one that is missed; @sides: what
        Measured.side() says of the contenders that the row is about.
        """
        value = statistics.median(values) if value is None else value
        row = {"name": name, "value": value, "unit": unit, "spread": spread(values)}
        row |= judged(value, at_least, at_most)
        if sides:
            row["sides"] = sides
        if not row["ok"] and remark:
            row["why"] = remark
        self.append(row)

    def ratio(self, name, dividends, divisors, at_least=None, at_most=None, **texts):
        """Ratio of the medians; the spread is that of the ratios round by round."""
        value = statistics.median(dividends) / statistics.median(divisors)
        each = [a / b for a, b in zip(dividends, divisors, strict=False)]
        self.add(name, "x", each, at_least, at_most, value, **texts)

    def missing(self, name, unit, why, at_least=None, at_most=None):
        """What cannot be measured: not met, and why."""
        row = {"name": name, "value": None, "unit": unit, "spread": None, "why": why}
        self.append(row | judged(None, at_least, at_most))

    def append(self, row):
        if any(other["name"] == row["name"] for other in self.rows):
            raise ValueError(f"two rows are called {row['name']}")
        self.rows.append(row)
        print(line(row), flush=True)

    def failed(self):
        return [row for row in self.rows if not row["ok"]]

    def write(self, path, machine, samples):
        with open(path, "w") as file:
            json.dump({"machine": machine, "rows": self.rows, "samples": samples}, file, indent=2)
            file.write("\n")


def number(value):
    return "-" if value is None else f"{value:.4g}"


def line(row, why=True):
    """A row of the table; without @why it has no remarks."""
    verdict = "MISSING" if row["value"] is None else result_rows.verdict_text(row)
    scatter = "" if row["spread"] is None else f"{100 * row['spread']:.0f} %"
    text = f"{row['name']:<48} {number(row['value']):>10} {row['unit']:<8} {scatter:>6}"
    text += f" {row.get('bound', ''):>8} {verdict}"
    if row["unit"] == "GiB/s" and why:
        (side,) = row["sides"]
        cost = f"{side['cpu_seconds_per_gib']:.2f} CPU s/GiB"
        text = f"{text.rstrip()}   {cost}  {side['library'] or ''}".rstrip()
    return text + (f": {row['why']}" if why and row.get("why") else "")


HEADER = f"{'name':<48} {'median':>10} {'unit':<8} {'spread':>6} {'bound':>8} verdict"
