"""Draws the README's plot from the table of the longest samples in performance.md.

python tests/bench/whole_jobs/plot.py       # needs matplotlib
"""

from pathlib import Path

from matplotlib.figure import Figure

FOLDER = Path(__file__).parents[3] / "docs/reference"
# One job for each kind of data. Their plain runs gain no length from further GPUs.
TITLES = {"sft": "Qwen3-8B with a LoRA", "wan": "Wan 14B at 720p", "speech": "XLS-R 300M"}
BARS = "without\nseqsync", "2 GPUs", "4 GPUs", "8 GPUs"


def row_of(job: str) -> tuple[str, list[str]]:
    """Returns the unit, and the lengths of the plain job and of the split ones."""
    lines = (FOLDER / "performance.md").read_text().splitlines()
    (line,) = (x for x in lines if x.startswith(f"| `{job}`: "))
    _, unit, _, *lengths = (cell.strip() for cell in line.strip("|").split("|"))
    return unit, lengths


def main() -> None:
    figure = Figure(figsize=(10, 2.8), layout="constrained")
    figure.suptitle("Longest sample that a whole job fits on H100s, extrapolated from mock GPUs")
    for axes, (job, title) in zip(figure.subplots(1, len(TITLES)), TITLES.items(), strict=True):
        unit, lengths = row_of(job)
        heights = [int(x.replace(",", "")) for x in lengths]
        bars = axes.bar(BARS, heights, color=["gray", *3 * ["tab:blue"]])
        axes.bar_label(bars, lengths)
        axes.set_title(f"{title}, {unit}", fontsize=10)
        axes.margins(y=0.15)
        axes.set_yticks([])
        axes.spines[["left", "top", "right"]].set_visible(False)
    figure.savefig(FOLDER / "longest.png", dpi=110, metadata={"Software": None})


if __name__ == "__main__":
    main()
