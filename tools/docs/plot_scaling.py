"""Draws the figures of docs/concepts/scaling.md from the data in perf/results/scaling.

Usage: plot_scaling.py [PNG_FOLDER], with matplotlib installed. The folder gets previews.

The figures have a white background, so that they are also legible on dark pages.
"""

import json
import math
import re
import sys
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

TOP = Path(__file__).resolve().parents[2]
RESULTS = TOP / "perf/results/scaling"
PAGE = TOP / "docs/concepts/scaling.md"
STYLE = {
    "svg.fonttype": "none",
    "svg.hashsalt": "stria",  # The same data gives the same file.
    "font.sans-serif": ["DejaVu Sans"],
    "axes.prop_cycle": matplotlib.cycler(color=["#0072B2", "#E69F00", "#009E73", "#CC79A7"]),
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 10,
    "legend.frameon": False,
    "ytick.left": False,
}
DIMENSIONS = [
    "cores", "drives", "pgs", "bucket-pgs", "objects", "coded-objects", "paged-objects", "versions", "uploads",
    "deleted-keys", "object-kib", "buckets", "users",
]
PROBES = [
    "GetObject", "PutObject", "PutObject large", "DeleteObject", "ListObjects", "ListObjects folders", "ListVersions",
    "ListUploads", "DeleteBucket", "lifecycle of a prefix", "replication", "survey", "shallow scrub", "deep scrub",
    "start-up", "rebuild",
]


def records(path):
    return [json.loads(line) for line in path.read_text().splitlines() if line.strip()]


def new_figure(title, height_inches):
    figure = Figure(figsize=(9, height_inches), layout="constrained")
    figure.suptitle(title, x=0.01, ha="left", weight="bold")
    return figure


def draw_bars(axes, labels, series, number_format):
    """Draws a group of bars for each label. `series` maps a name to values, which may be None."""
    height = 0.8 / len(series)
    for index, (name, values) in enumerate(series.items()):
        rows = [row for row, value in enumerate(values) if value is not None]
        positions = [row - 0.4 + (index + 0.5) * height for row in rows]
        bars = axes.barh(positions, [values[row] for row in rows], height, label=name)
        axes.bar_label(bars, fmt=number_format, padding=3, fontsize=9)
    axes.set_yticks(range(len(labels)), labels)
    axes.set_ylim(len(labels) - 0.5, -0.5)
    axes.margins(x=0.2)


def counts(path):
    runs = records(path)
    figure = new_figure("Counted: growth of rows visited or of calls, whichever grows more", 6)
    axes = figure.subplots()
    labels = list(DIMENSIONS)
    for run in runs:
        if run["probe"] not in PROBES:
            continue
        row = DIMENSIONS.index(run["dimension"])
        column = PROBES.index(run["probe"])
        counters = [run["counters"][name] for name in ("rows", "calls")]
        ratio = max(counter["large"] / max(counter["small"], 1) for counter in counters)
        labels[row] = "{}: {:,} → {:,}".format(run["dimension"], *run["sizes"])
        text = f"{ratio:.1f}".removesuffix(".0")
        axes.text(column, row, text, ha="center", va="center", color="white" if ratio > 4.5 else "black")
        if ratio > 1.05:
            axes.bar(column, 1, width=1, bottom=row - 0.5, color=matplotlib.colormaps["Blues"](math.log10(ratio)))
    axes.set(xlim=(-0.5, len(PROBES) - 0.5), ylim=(len(DIMENSIONS) - 0.5, -0.5))
    axes.set_xticks(range(len(PROBES)), PROBES, rotation=40, ha="right", rotation_mode="anchor")
    axes.set_yticks(range(len(labels)), labels)
    axes.set_title("1 is a flat cost. An empty cell was not run.", loc="left")
    return figure


def full_store(path):
    runs = sorted(records(path), key=lambda run: run["request"])
    figure = new_figure("Measured: CPU per request in a full store, against one of 50,000 objects", 1.2 + 0.4 * len(runs))
    axes = figure.subplots()
    colors = {}
    labels = []
    for row, run in enumerate(runs):
        series = f"{run['system']}, {run['objects']:,} objects" + (", paged" if run["paged_pgs"] else "")
        ratio = run["full_us"] / run["small_us"]
        axes.barh(row, ratio, 0.6, color=colors.setdefault(series, f"C{len(colors)}"))
        axes.plot(run["ratios"], [row] * len(run["ratios"]), "o", color="black", markerfacecolor="white", markersize=4)
        text = f"{ratio:.2f}× ({run['small_us']:,.0f} → {run['full_us']:,.0f} µs)"
        axes.text(1.02, row, text, va="center", transform=axes.get_yaxis_transform())
        labels.append(f"{run['request']}: {series}")
    axes.axvline(1, color="black", linestyle=":", linewidth=1)
    axes.set_yticks(range(len(labels)), labels)
    axes.invert_yaxis()
    axes.set_xlabel("Ratio. Dots are rounds.")
    return figure


def metadata(path):
    runs = records(path)
    drive_counts = sorted({run["drives"] for run in runs})
    operations = list(dict.fromkeys(run["operation"] for run in runs))
    figure = new_figure("Measured: CPU per request among few and many users", 1.4 + 0.34 * len(operations))
    panels = figure.subplots(1, len(drive_counts), sharey=True, squeeze=False)[0]
    for axes, drives in zip(panels, drive_counts):
        by_operation = {run["operation"]: run for run in runs if run["drives"] == drives}
        series = {
            f"{users:,} users": [by_operation[name]["cpu_us"][side] / 1000 for name in operations]
            for side, users in enumerate(by_operation[operations[0]]["users"])
        }
        draw_bars(axes, operations, series, "%.2f")
        axes.set_xlabel("Milliseconds, " + ("standalone" if drives == 1 else f"{drives} drives"))
        axes.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=2, borderaxespad=0)
    return figure


def rebuild(path):
    runs = sorted(records(path), key=lambda run: (run["hosts"] * run["drives"], run["request_rate"], run["objects"]))
    figure = new_figure("Modelled: rebuild of one drive", 1.2 + 0.55 * len(runs))
    duration, latency = figure.subplots(1, 2, sharey=True)
    labels = []
    for run in runs:
        load = f"{run['request_rate']:,} requests/s" if run["request_rate"] else "no clients"
        sample = f", {run['during_requests_sent']:,} requests" if run["request_rate"] else ""
        cpu = ", with CPU time" if run["cpu_per_kib"] else ""
        labels.append(f"{run['hosts']} × {run['drives']} drives, {load}\n({run['objects']:,} objects{sample}{cpu})")
    duration.set_prop_cycle(color=["#009E73"])
    draw_bars(duration, labels, {"Minutes": [run["extrapolated_15_tb_minutes"] for run in runs]}, "%.0f")
    duration.set_xlabel("Minutes for 15 TB, extrapolated")
    ratios = {name.upper(): [run.get(f"{name}_p99_ratio") for run in runs] for name in ("get", "put")}
    draw_bars(latency, labels, ratios, "%.2f×")
    latency.set_xlabel("Client p99, against a healthy cluster")
    latency.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=2, borderaxespad=0)
    return figure


def windows(path):
    runs = sorted(records(path), key=lambda run: run["round_trip"])
    figure = new_figure("Modelled: throughput of one stream", 1 + 0.45 * len(runs))
    axes = figure.subplots()
    rates = {name.upper(): [run[f"{name}_mb_per_s"] / 1000 for run in runs] for name in ("get", "put")}
    draw_bars(axes, [f"{run['round_trip'] / 1e6:g} ms" for run in runs], rates, "%.2f")
    axes.set(xlabel="GB/s", ylabel="Round trip between hosts")
    axes.legend()
    return figure


def main():
    matplotlib.rcParams.update(STYLE)
    plots = {
        "counts.jsonl": counts, "full-store.jsonl": full_store, "metadata.jsonl": metadata, "rebuild.jsonl": rebuild,
        "windows.jsonl": windows,
    }
    for name, plot in plots.items():
        data = RESULTS / name
        if not data.exists():
            print(f"skipped {name}, which does not exist")
            continue
        figure = plot(data)
        image = data.with_suffix(".svg")
        figure.savefig(image, metadata=dict.fromkeys(["Creator", "Date", "Format", "Type"]))
        image.write_text(re.sub(r"\s+", " ", image.read_text()).strip() + "\n")
        if len(sys.argv) > 1:
            figure.savefig(Path(sys.argv[1], f"{data.stem}.png"))
        if image.name not in PAGE.read_text():
            print(f"warning: {PAGE.relative_to(TOP)} does not show {image.name}")


main()
