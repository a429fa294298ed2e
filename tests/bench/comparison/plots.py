"""The plots: how fast each contender is, by size inside a node and by hosts over a network."""
import os
import statistics

import matplotlib

matplotlib.use("Agg")
from matplotlib import pyplot  # noqa: E402  (the backend is to be chosen first)

COLORS = {"seqsync": "tab:blue", "openmpi": "tab:orange", "gloo": "tab:green", "limit": "tab:gray",
          "tcp": "tab:gray", "plaintext": "lightsteelblue",
          "gloo_tls": "darkgreen", "baseline": "tab:purple"}
LABELS = {"seqsync": "seqsync", "openmpi": "Open MPI", "gloo": "Gloo", "limit": "memory limit",
          "tcp": "bare TCP, no sum", "plaintext": "seqsync, plaintext", "gloo_tls": "Gloo over TLS",
          "baseline": "seqsync, baseline build"}


def by_contender(samples, prefix):
    """{contender: [(bytes, median seconds)]} of the samples whose names begin so."""
    lines = {}
    for name, sample in samples.items():
        if name.startswith(prefix):
            for who, seconds in sample["seconds"].items():
                if seconds:
                    lines.setdefault(who, []).append((sample["bytes"], statistics.median(seconds)))
    return lines


def finish(figure, path, machine):
    figure.text(0.01, 0.01, f"{machine['cpu']}, {machine['cores']} cores, kernel {machine['kernel']}; "
                f"{machine['openmpi']}, {machine['gloo']}", fontsize=7, color="0.4")
    figure.tight_layout(rect=(0, 0.03, 1, 1))
    figure.savefig(path, dpi=110)
    pyplot.close(figure)


def draw_one_node(path, machine, samples):
    panels = [(w, by_contender(samples, f"one_node_w{w}_")) for w in (2, 4)]
    panels = [(w, lines) for w, lines in panels if lines]
    if not panels:
        return
    figure, axes = pyplot.subplots(1, len(panels), figsize=(5.5 * len(panels), 4.2), squeeze=False)
    for axis, (workers, lines) in zip(axes[0], panels):
        for who, points in lines.items():
            points = sorted(points)
            axis.plot([size for size, _ in points], [1e6 * seconds for _, seconds in points],
                      marker="o", markersize=3, color=COLORS[who], label=LABELS[who])
        axis.set_xscale("log", base=2)
        axis.set_yscale("log")
        axis.set_xlabel("bytes")
        axis.set_ylabel("µs, less is better")
        axis.set_title(f"all-reduce f32 in a node, {workers} workers")
        axis.grid(True, alpha=0.3)
        axis.legend(fontsize=8)
    finish(figure, path, machine)


def host_groups(samples):
    """[(label, n, rate, sample)] of the all-reduces over hosts, in the order they were measured."""
    groups = []
    for name, sample in samples.items():
        words = name.split("_")
        if words[0] == "hosts" and sample["seconds"]:
            rate = int(words[-1].removesuffix("gbit"))
            label = f"{words[1]} hosts" + (" × 2" if "x2" in words else "") + f"\n{rate} Gbit/s"
            groups.append((label, int(words[1]), rate * 1e9, sample))
    return groups


def draw_hosts(path, machine, samples):
    groups = host_groups(samples)
    if not groups:
        return
    figure, axis = pyplot.subplots(figsize=(max(5, 1.4 * len(groups)), 4.2))
    shown = [who for who in ("seqsync", "plaintext", "openmpi", "gloo", "gloo_tls", "tcp")
             if any(who in sample["seconds"] for *_, sample in groups)]
    width = 0.8 / len(shown)
    for i, who in enumerate(shown):
        at, heights = [], []
        for x, (_, count, rate, sample) in enumerate(groups):
            if sample["seconds"].get(who):
                bound = 2 * (count - 1) / count * sample["bytes"] * 8 / rate
                at.append(x + (i - (len(shown) - 1) / 2) * width)
                heights.append(bound / statistics.median(sample["seconds"][who]))
        axis.bar(at, heights, width, color=COLORS[who],
                 label="seqsync with keys" if who == "seqsync" else LABELS[who])
    axis.axhline(1, color="0.4", linewidth=0.8)
    axis.set_xticks(range(len(groups)), [label for label, *_ in groups], fontsize=8)
    axis.set_ylabel("fraction of 2(n−1)/n · S/B, more is better")
    axis.set_title("all-reduce f32 over hosts, 64 MiB")
    axis.grid(True, axis="y", alpha=0.3)
    axis.set_ylim(0, 1.15)  # the legend's room
    axis.legend(fontsize=8, ncol=len(shown), loc="upper center")
    finish(figure, path, machine)


def draw(folder, machine, samples):
    """Writes what there are samples for."""
    os.makedirs(folder, exist_ok=True)
    draw_one_node(os.path.join(folder, "one_node.png"), machine, samples)
    draw_hosts(os.path.join(folder, "hosts.png"), machine, samples)
