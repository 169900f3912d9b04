// Line charts over time, and flame graphs.

import { fill, h, svg } from "./dom.js";
import { count, percent } from "./format.js";
import { button, card } from "./widgets.js";

const WIDTH = 600;
const HEIGHT = 100;

/** Returns a round upper bound. `base` is 1024 for bytes. */
function axisMaximum(value, base) {
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  return unit * [1, 2, 4, 10, 20, 40, 100, 200, 400, base].find((step) => step * unit >= value * 0.999);
}

/** Returns the indexes of the points that pass `test`, grouped into unbroken runs. */
function runsOf(points, test) {
  const runs = [];
  points.forEach((point, i) => {
    if (!test(point)) return;
    if (runs.at(-1)?.at(-1) !== i - 1) runs.push([]);
    runs.at(-1).push(i);
  });
  return runs;
}

const clockTime = ({ timeMs }) => new Date(timeMs).toLocaleTimeString(undefined, { timeStyle: "short" });

/**
 * Draws evenly spaced `points`, which have `timeMs`, and `values` for the `[name, label]` in `series`.
 * Absent values leave a gap, and points with `isPartial` are shaded. The axis reaches at least `floor`.
 */
export function lineChart(/** @type {Options} */ { title, series, format, floor, base = 1000 }, points) {
  const values = points.flatMap((point) => series.map(([name]) => point.values[name] ?? 0));
  const maximum = axisMaximum(Math.max(floor, ...values), base);
  const x = (i) => (WIDTH * Math.max(i, 0)) / (points.length - 1);
  const draw = ([name], nth) =>
    runsOf(points, (point) => Number.isFinite(point.values[name])).map((run) => {
      const line = run.map((i) => `${x(i)},${HEIGHT * (1 - points[i].values[name] / maximum)}`).join(" ");
      const area = `M${x(run[0])},${HEIGHT} ${line} ${x(run.at(-1))},${HEIGHT}z`;
      return svg(`g.series-${nth}`, svg("path.area", { d: area }), svg("path.line", { d: `M${line} h0` }));
    });
  const shades = runsOf(points, (point) => point.isPartial).map((run) =>
    svg("path.partial", { d: `M${x(run[0] - 1)} 0H${x(run.at(-1))}V${HEIGHT}H${x(run[0] - 1)}z` }),
  );
  const times = [0, points.length >> 1, -1].map((i) => h("span", clockTime(points.at(i))));
  const grid = svg("path.grid", { d: [0, 0.5, 1].map((level) => `M0 ${level * HEIGHT}H${WIDTH}`).join("") });
  const frame = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" };
  const legend = ([name, label], i) =>
    h(`div.series-${i}`, h("span.muted", label), h("strong", format(points.at(-1).values[name])));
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
      svg("svg", frame, shades, grid, series.map(draw).reverse()),
      h("div.x-axis", times),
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
