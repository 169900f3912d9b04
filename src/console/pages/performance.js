// The load of each core and drive, the latency of each operation, and CPU profiles.

import { admin } from "../lib/api.js";
import { flameGraph } from "../lib/chart.js";
import { fill, h, saveFile } from "../lib/dom.js";
import { field, fieldRow, form } from "../lib/form.js";
import { bytes, duration, number, percent } from "../lib/format.js";
import { sampleMetrics } from "../lib/metrics.js";
import { actions, button, card, empty, livePanel, meter, pageHeader, table } from "../lib/widgets.js";

const INTERVAL_MS = 2000;

async function takeSample() {
  const [metrics, top] = await Promise.all([sampleMetrics(), admin("GET", "/top")]);
  return { metrics, top };
}

/**
 * @param {{ top: Schemas["Sample"] }} earlier
 * @param {{ top: Schemas["Sample"] }} sample
 */
function cpuShare(earlier, { top }, core) {
  /** @param {Schemas["Sample"]} sample */
  const seconds = (sample) => sample?.cores.find((entry) => entry.core === Number(core))?.cpu_s ?? NaN;
  return Math.min((seconds(top) - seconds(earlier?.top)) / (top.uptime_s - earlier?.top.uptime_s), 1);
}

function coresCard(earlier, sample) {
  const { metrics } = sample;
  const cores = metrics.series("stria_connections").map(({ labels }) => labels);
  const of = (core) => (labels) => labels.core === core.core;
  const cpu = ({ core }) => {
    const share = cpuShare(earlier, sample, core);
    return h("div.gauge", meter(`CPU use of core ${core}`, share, { warns: true }), percent(share));
  };
  const columns = [
    ["Core", (core) => `Core ${core.core}`],
    ["CPU", cpu],
    [
      "Requests/s",
      (core) => number(earlier && metrics.rate(earlier.metrics, "stria_requests_total", of(core))),
      "number",
    ],
    ["In flight", (core) => number(metrics.sum("stria_requests_in_flight", of(core))), "number optional"],
    ["Connections", (core) => number(metrics.sum("stria_connections", of(core))), "number optional"],
    ["Queued messages", (core) => number(metrics.sum("stria_ring_messages", of(core))), "number optional"],
  ];
  return card({ title: "Cores" }, table(columns, cores));
}

function drivesCard(earlier, { metrics }) {
  const drives = metrics.series("stria_drive_up").map(({ labels }) => labels.drive);
  const of = (drive, kind) => (labels) => labels.drive === drive && (!kind || labels.kind === kind);
  const rate = (family, drive) => earlier && metrics.rate(earlier.metrics, family, of(drive));
  const tail = (kind) => (drive) =>
    duration(earlier && metrics.quantile(earlier.metrics, "stria_drive_io_duration_seconds", 0.99, of(drive, kind)));
  const columns = [
    ["Drive", (drive) => h("code", drive)],
    ["Operations/s", (drive) => number(rate("stria_volume_io_operations_total", drive)), "number"],
    ["Bytes/s", (drive) => bytes(rate("stria_volume_io_bytes_total", drive)), "number optional"],
    ["Read p99", tail("read"), "number optional"],
    ["Write p99", tail("write"), "number"],
  ];
  return drives.length > 0 && card({ title: "Drives" }, table(columns, drives));
}

function operationsCard(first, { metrics }) {
  const names = new Set(metrics.series("stria_requests_total").map(({ labels }) => labels.operation));
  const describe = (name) => {
    const isOwn = ({ operation }) => operation === name;
    const latency = (fraction) => metrics.quantile(first.metrics, "stria_request_duration_seconds", fraction, isOwn);
    const rate = (filter) => metrics.rate(first.metrics, "stria_requests_total", filter);
    return {
      name,
      rate: rate(isOwn),
      errors: rate((labels) => isOwn(labels) && labels.outcome !== "ok"),
      median: latency(0.5),
      tail: latency(0.99),
    };
  };
  const active = first.metrics === metrics ? [] : [...names].map(describe).filter(({ rate }) => rate > 0);
  const columns = [
    ["Operation", ({ name }) => name],
    ["Requests/s", ({ rate }) => number(rate), "number"],
    ["Errors/s", ({ errors }) => number(errors), "number optional"],
    ["Median", ({ median }) => duration(median), "number optional"],
    ["p99", ({ tail }) => duration(tail), "number"],
  ];
  const rows = active.sort((a, b) => b.rate - a.rate);
  return card(
    { title: "Operations", subtitle: "Since you opened this page." },
    table(columns, rows, "No requests yet."),
  );
}

function profileCard(signal) {
  const result = h("div.panel");
  const submit = async ({ seconds, core }) => {
    fill(result, h("p.loading", `Recording for ${duration(Number(seconds))}…`));
    try {
      const folded = await admin("GET", "/debug/flame", { query: { secs: seconds, core, format: "folded" }, signal });
      const save = button("Download folded stacks", () => saveFile("stria.folded", folded), { icon: "download" });
      const idle = empty("activity", "No samples", "The server was idle. Record again while it is under load.");
      fill(result, folded.trim() ? [flameGraph(folded), actions(save)] : idle);
    } catch (error) {
      fill(result);
      throw error;
    }
  };
  return card(
    { title: "CPU profile", subtitle: "A wider frame has used more CPU time. Select one to zoom in." },
    h(
      "div.inline-form",
      form(
        { label: "Record", kind: "primary", submit },
        fieldRow(
          field("seconds", "Seconds", { type: "number", min: 1, max: 300, value: 5, required: true }),
          field("core", "Cores", {
            options: [
              ["all", "Merged"],
              ["each", "Separately"],
            ],
          }),
        ),
      ),
    ),
    result,
  );
}

export function performancePage({ signal }) {
  let first = null;
  let earlier = null;
  const load = async () => {
    const sample = await takeSample();
    first ??= sample;
    const cards = [coresCard(earlier, sample), drivesCard(earlier, sample), operationsCard(first, sample)];
    earlier = sample;
    return cards;
  };
  const subtitle = `The load on ${location.hostname}`;
  return [pageHeader({ title: "Performance", subtitle }), livePanel(signal, INTERVAL_MS, load), profileCard(signal)];
}
