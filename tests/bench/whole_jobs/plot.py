"""Draws the README's plot from the tables in performance.md.

python tests/bench/whole_jobs/plot.py       # needs matplotlib
"""

from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

FOLDER = Path(__file__).parents[3] / "docs/reference"
# One job for each kind of data. Their plain runs gain no length from further GPUs.
TITLES = {"sft": "Qwen3-8B with a LoRA", "wan": "Wan 14B at 720p", "tts": "speech synthesis"}
BARS = "without\nseqsync", "2 GPUs", "4 GPUs", "8 GPUs"
# The start of a row, and its title
STEPS = {
    "Llama 8B, documents up to 128k": "Llama 8B, mixed lengths up to 128k",
    "Wan 14B, mixed clips": "Wan 14B, mixed clips",
    "Wan 1.3B, mixed clips": "Wan 1.3B, mixed clips",
}
RUNS = "without\nseqsync", "SEQSYNC_SPLIT\n=auto", "sorted, without\nseqsync"


def cells_of(start: str) -> list[str]:
    lines = (FOLDER / "performance.md").read_text().splitlines()
    (line,) = (x for x in lines if x.startswith(f"| {start}"))
    return [cell.strip() for cell in line.strip("|").split("|")]


def draw(axes: Axes, title: str, names: tuple[str, ...], values: list[str]) -> None:
    heights = [float(x.replace(",", "")) for x in values]
    colors = ["gray" if "without" in name else "tab:blue" for name in names]
    axes.bar_label(axes.bar(names, heights, color=colors), values)
    axes.set_title(title, fontsize=10)
    axes.margins(y=0.15)
    axes.set_yticks([])
    axes.tick_params(labelsize=9)
    axes.spines[["left", "top", "right"]].set_visible(False)


def main() -> None:
    figure = Figure(figsize=(10, 5), layout="constrained")
    top, bottom = figure.subfigures(2, hspace=0.08)
    top.suptitle("Longest sample that fits on H100s, extrapolated from mock GPUs")
    for axes, (job, title) in zip(top.subplots(1, len(TITLES)), TITLES.items(), strict=True):
        _, unit, _, *lengths = cells_of(f"`{job}`: ")
        draw(axes, f"{title}, {unit}", BARS, lengths)
    bottom.suptitle("Estimated time of a step on 8 H100s; the gray runs get unlimited memory")
    panels = bottom.subplots(1, len(STEPS), sharey=True)
    for axes, (row, title) in zip(panels, STEPS.items(), strict=True):
        *_, with_auto, when_sorted = cells_of(row)
        draw(axes, title, RUNS, ["1", with_auto, when_sorted])
    figure.savefig(FOLDER / "longest.png", dpi=110, metadata={"Software": None})


if __name__ == "__main__":
    main()
