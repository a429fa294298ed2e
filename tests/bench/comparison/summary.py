"""The headline comparisons of a run, with the rate and processor time of both sides."""

import re
from collections.abc import Iterator
from typing import Any

# A heading, and the names of the rows under it.
SECTIONS = (
    (
        "64 MiB, 2 hosts at 10 Gbit/s, with keys against plaintext",
        r"hosts_2_10gbit(_libcrypto)?_vs_plaintext",
    ),
    (
        "64 MiB, 2 hosts at 10 Gbit/s, with keys against Gloo over TLS",
        r"hosts_2_10gbit(_libcrypto)?_vs_gloo_tls",
    ),
    (
        "64 MiB, 2 to 4 hosts at 1 Gbit/s, with keys against plaintext Gloo",
        r"hosts_[234]_1gbit_vs_gloo",
    ),
    (
        "64 MiB, 4 hosts at 10 Gbit/s, against plaintext Gloo",
        r"hosts_4_10gbit(_plaintext)?_vs_gloo",
    ),
    (
        "25 MiB through torch.distributed, 2 hosts at 10 Gbit/s, against plaintext Gloo",
        r"torch_x\d(_plaintext)?_vs_gloo",
    ),
    (
        "64 to 256 MiB on one node, against the memory-bound limit",
        r"one_node_w\d_(64|256)MiB_vs_(limit|baseline)",
    ),
)
HEADER = (
    f"{'':<40}{'ratio':>6}{'spread':>7}{'target':>7}{'':<9}"
    f"{'seqsync':>14}{'other side':>18}\n{'':<69}" + f"{'GiB/s':>7}{'CPU s/GiB':>11}" * 2
)


def line(row: dict[str, Any]) -> str:
    target = "" if row["target"] is None else f"{row['target']:.2f}"
    if row["value"] is None:
        return f"  {row['name']:<38}{'-':>6}{'':>7}{target:>7}  MISSING: {row['why']}"
    verdict = "" if row["target"] is None else "met" if row["ok"] else "missed"
    text = f"  {row['name']:<38}{row['value']:6.3f}{row['spread']:7.0%}{target:>7}  {verdict:<7}"
    for side in row["sides"]:
        text += f"{side['gib_per_second']:7.3f}{side['cpu_seconds_per_gib']:11.2f}"
    notes = [side["library"] for side in row["sides"] if side["library"]]
    return f"{text}  {' against '.join(notes)}".rstrip()


def lines(rows: list[dict[str, Any]]) -> Iterator[str]:
    """Nothing for the scenes that did not run."""
    header = [f"\n{HEADER}"]
    for heading, names in SECTIONS:
        if chosen := [row for row in rows if re.fullmatch(names, row["name"])]:
            yield from [*header, heading, *map(line, chosen)]
            header = []
