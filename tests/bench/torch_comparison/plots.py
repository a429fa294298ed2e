"""The two plots of docs/reference/performance.md."""

import matplotlib

matplotlib.use("Agg")
from matplotlib import pyplot  # noqa: E402

STYLES = {
    "ulysses": ("DeepSpeed Ulysses", "tab:orange"),
    "ddp": ("DDP on whole documents", "tab:gray"),
    "seqsync": ("seqsync", "tab:blue"),
}


def _bars(axis, series, ticks):
    """A group of bars for each tick. `series` has the label, the color and the heights of each."""
    width = 0.84 / len(series)
    for i, (label, color, heights) in enumerate(series):
        at = [x + (i - (len(series) - 1) / 2) * width for x in range(len(ticks))]
        yield axis.bar(at, heights, width, color=color, label=label)
    axis.set_xticks(range(len(ticks)), ticks)
    axis.spines[["top", "right"]].set_visible(False)
    axis.set_axisbelow(True)
    axis.grid(axis="y", alpha=0.3)


def _save(figure, path):
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=100)
    pyplot.close(figure)


def packs(path, drawn, medians):
    figure, axes = pyplot.subplots(1, len(medians), figsize=(10, 3.6), layout="constrained")
    order = sorted(range(len(drawn)), key=lambda i: max(drawn[i]))
    for axis, (link, seconds) in zip(axes, medians.items(), strict=True):
        series = [(*style, [seconds[name][i] for i in order]) for name, style in STYLES.items()]
        bars = [*_bars(axis, series, [f"{max(drawn[i]) / 1000:.1f}" for i in order])]
        axis.set(title=f"2 hosts at {link}", ylabel="seconds per step (lower is better)")
        axis.set_xlabel("longest document of the pack, in thousands of tokens")
    figure.legend(handles=bars, loc="outside upper center", ncols=len(bars), frameon=False)
    _save(figure, path)


def memory(path, tokens, ranks, mebibytes):
    """`mebibytes` has a list over `ranks` for each kind of loss. 0 ranks are one process."""
    figure, axis = pyplot.subplots(figsize=(10, 2.8), layout="constrained")
    series = [*zip(mebibytes, ("tab:blue", "lightsteelblue"), mebibytes.values(), strict=True)]
    ticks = [f"seqsync, {n} ranks" if n else "one process without seqsync" for n in ranks]
    for bars in [*_bars(axis, series, ticks)]:
        axis.bar_label(bars, fmt="%.0f")
    axis.set(title=f"Peak memory of a rank for one sequence of {tokens:,} tokens", ylabel="MiB")
    axis.margins(y=0.12)
    axis.legend(frameon=False)
    _save(figure, path)
