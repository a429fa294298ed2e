"""The table: one row a figure, with the target it is held to and a verdict."""
import json
import statistics


def spread(values):
    """What the middle half of them covers, over the median: a round that was disturbed says nothing."""
    middle = statistics.median(values)
    if len(values) < 2 or not middle:
        return 0.0
    low, _, high = statistics.quantiles(values, n=4)
    return (high - low) / abs(middle)


class Rows:
    """The rows so far, told as they come."""

    def __init__(self):
        self.rows = []

    def add(self, name, unit, values, at_least=None, at_most=None, value=None, remark=None,
            sides=()):
        """
        The median of @values (or @value, where it is not their median) against a target, of which
        there may be none. @remark: what there is to say of one that is missed; @sides: what
        Measured.side() says of the contenders that the row is about.
        """
        row = {
            "name": name,
            "value": statistics.median(values) if value is None else value,
            "unit": unit,
            "spread": spread(values),
            "target": at_least if at_least is not None else at_most,
            "ok": True,
        }
        if at_least is not None:
            row["bound"], row["ok"] = "at least", row["value"] >= at_least
        elif at_most is not None:
            row["bound"], row["ok"] = "at most", row["value"] <= at_most
        if sides:
            row["sides"] = sides
        if not row["ok"] and remark:
            row["why"] = remark
        self.append(row)

    def ratio(self, name, dividends, divisors, at_least=None, at_most=None, **texts):
        """Ratio of the medians; the spread is that of the ratios round by round."""
        value = statistics.median(dividends) / statistics.median(divisors)
        each = [a / b for a, b in zip(dividends, divisors)]
        self.add(name, "x", each, at_least, at_most, value, **texts)

    def missing(self, name, unit, why, at_least=None, at_most=None):
        """What cannot be measured: not met, and why."""
        row = {
            "name": name,
            "value": None,
            "unit": unit,
            "spread": None,
            "target": at_least if at_least is not None else at_most,
            "ok": False,
            "why": why,
        }
        if row["target"] is not None:
            row["bound"] = "at least" if at_least is not None else "at most"
        self.append(row)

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
    """A row of the table; without @why in at most 110 columns."""
    verdict = "" if row["target"] is None else "met" if row["ok"] else "MISSED"
    if row["value"] is None:
        verdict = "MISSING"
    target = f"{row.get('bound', '')} {number(row['target'])}" if row["target"] is not None else ""
    scatter = "" if row["spread"] is None else f"{100 * row['spread']:.0f} %"
    text = f"{row['name']:<48} {number(row['value']):>10} {row['unit']:<8} {scatter:>6} {target:>15} {verdict}"
    if row["unit"] == "GiB/s" and why:
        side, = row["sides"]
        text = f"{text.rstrip()}   {side['cpu_seconds_per_gib']:.2f} CPU s/GiB  {side['library'] or ''}".rstrip()
    return text + (f": {row['why']}" if why and row.get("why") else "")


HEADER = f"{'name':<48} {'median':>10} {'unit':<8} {'spread':>6} {'target':>15} verdict"
