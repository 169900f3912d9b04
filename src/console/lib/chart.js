// Line charts of the last two minutes, and flame graphs.

import { fill, h, svg } from "./dom.js";
import { count, percent } from "./format.js";
import { button, card } from "./widgets.js";

/** The time axis grows with the history, within these bounds. */
const WINDOW_SECONDS_MIN = 10;
const WINDOW_SECONDS_MAX = 120;
/** Samples that are further apart are not connected. */
const GAP_SECONDS = 10;
const WIDTH = 600;
const HEIGHT = 100;

/** Returns a round upper bound. `base` is 1024 for bytes. */
function axisMaximum(value, base) {
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  return unit * [1, 2, 4, 10, 20, 40, 100, 200, 400, base].find((step) => step * unit >= value * 0.999);
}

/** Splits points into runs without gaps or absent values. */
function runsOf(points, name) {
  const runs = [];
  points.forEach((point, i) => {
    if (point[name] === null) return;
    const previous = points[i - 1];
    if (!previous || previous[name] === null || point.seconds - previous.seconds > GAP_SECONDS) runs.push([]);
    runs.at(-1).push(point);
  });
  return runs;
}

/**
 * Draws `points`, which have `seconds` and a value for each `[name, label]` in `series`. The axis
 * reaches at least `floor`.
 */
export function lineChart({ title, series, format, floor, base = 1000 }, points) {
  const endSeconds = points.at(-1)?.seconds;
  const visible = points.filter((point) => point.seconds >= endSeconds - WINDOW_SECONDS_MAX);
  const windowSeconds = Math.max(WINDOW_SECONDS_MIN, endSeconds - visible[0]?.seconds || 0);
  const values = visible.flatMap((point) => series.map(([name]) => point[name] ?? 0));
  const maximum = axisMaximum(Math.max(floor, ...values), base);
  const x = (point) => WIDTH * (1 - (endSeconds - point.seconds) / windowSeconds);
  const draw = ([name], i) =>
    runsOf(visible, name).map((run) => {
      const line = run.map((point) => `${x(point)},${HEIGHT * (1 - point[name] / maximum)}`).join(" ");
      const area = `M${x(run[0])},${HEIGHT} ${line} ${x(run.at(-1))},${HEIGHT}z`;
      return svg(`g.series-${i}`, svg("path.area", { d: area }), svg("path.line", { d: `M${line} h0` }));
    });
  const grid = svg("path.grid", { d: [0, 0.5, 1].map((level) => `M0 ${level * HEIGHT}H${WIDTH}`).join("") });
  const frame = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" };
  const legend = ([name, label], i) =>
    h(`div.series-${i}`, h("span.muted", label), h("strong", format(visible.at(-1)?.[name])));
  return card(
    { title },
    h("div.legend", series.map(legend)),
    h(
      "div.chart",
      h(
        "div.y-axis",
        [maximum, maximum / 2].map((value) => h("span", format(value))),
        h("span", "0"),
      ),
      svg("svg", frame, grid, series.map(draw)),
      h("div.x-axis", h("span", `${Math.round(windowSeconds)} s ago`), h("span", "now")),
    ),
  );
}

/** Builds a call tree from folded stacks: lines of `root;caller;callee SAMPLES`. */
function callTree(folded) {
  const newFrame = (name) => ({ name, samples: 0, callees: new Map() });
  const root = newFrame("all");
  for (const [, stack, samples] of folded.matchAll(/^(.+) (\d+)$/gm)) {
    let frame = root;
    root.samples += Number(samples);
    for (const name of stack.split(";")) {
      if (!frame.callees.has(name)) frame.callees.set(name, newFrame(name));
      frame = frame.callees.get(name);
      frame.samples += Number(samples);
    }
  }
  return root;
}

/** Draws folded stacks with the root on top. Selecting a frame zooms into it. */
export function flameGraph(folded) {
  const SHARE_MIN = 0.003;
  const root = callTree(folded);
  const graph = h("div.flame", { role: "group", "aria-label": "Flame graph" });
  const draw = (frame, parent, top) => {
    const title = `${frame.name}: ${count(frame.samples, "sample")}, ${percent(frame.samples / root.samples)}`;
    const shade = [...frame.name].reduce((sum, letter) => sum + letter.charCodeAt(0), 0) % 4;
    const onclick = () => zoom(frame).querySelector("button").focus();
    const callees = [...frame.callees.values()].filter((callee) => callee.samples >= SHARE_MIN * top.samples);
    return h(
      "div",
      { style: { width: `${(100 * frame.samples) / parent.samples}%` } },
      h(`button.shade-${shade}`, { type: "button", title, onclick }, frame.name),
      h(
        "div.callees",
        callees.sort((a, b) => b.samples - a.samples).map((callee) => draw(callee, frame, top)),
      ),
    );
  };
  const zoom = (top) => {
    reset.hidden = top === root;
    return fill(graph, draw(top, top, top));
  };
  const reset = button("Reset zoom", () => zoom(root).querySelector("button").focus());
  return [zoom(root), h("div.actions", reset)];
}
