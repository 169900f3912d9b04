// The overview's charts: the load of all hosts during the last hour, as the server has recorded it.

import { admin } from "../lib/api.js";
import { lineChart } from "../lib/chart.js";
import { h } from "../lib/dom.js";
import { bytes, duration, number } from "../lib/format.js";
import { notice } from "../lib/widgets.js";

const perSecond = (format) => (value) => (value === undefined ? format(value) : `${format(value)}/s`);
const BYTE_RATES = { format: perSecond(bytes), floor: 1024, base: 1024 };

/** @type {({ series: [keyof Schemas["Load"], string][] } & Options)[]} */
const CHARTS = [
  {
    title: "Requests",
    series: [
      ["requests_per_s", "All"],
      ["errors_per_s", "Server errors"],
    ],
    format: perSecond(number),
    floor: 10,
  },
  {
    title: "Time to first byte",
    series: [
      ["first_byte_median_s", "Median"],
      ["first_byte_p99_s", "99th percentile"],
    ],
    format: duration,
    floor: 0.001,
  },
  {
    title: "Throughput",
    series: [
      ["received_bytes_per_s", "In"],
      ["sent_bytes_per_s", "Out"],
    ],
    ...BYTE_RATES,
  },
  {
    title: "Drive I/O",
    series: [
      ["written_bytes_per_s", "Written"],
      ["read_bytes_per_s", "Read"],
    ],
    ...BYTE_RATES,
  },
];

/**
 * Names the hosts that the shaded parts of the charts lack.
 * @param {Schemas["LoadHistory"]} history
 */
function missingHosts({ hosts, points }) {
  const names = (ids) =>
    hosts
      .filter(({ id }) => ids.includes(id))
      .map(({ id, name }) => `host ${id} (${name})`)
      .join(", ");
  const newest = points.at(-1);
  if (newest.load && newest.missing_hosts.length > 0) {
    return notice("warning", `No data from ${names(newest.missing_hosts)}. Shaded periods show only the other hosts.`);
  }
  const earlier = points.flatMap((point) => (point.load ? point.missing_hosts : []));
  return earlier.length > 0 && h("p.muted", `Shaded periods lack the data of ${names(earlier)}.`);
}

/** Returns a function that draws the charts. It fetches the history about twice for each new point. */
export function historyCharts() {
  let history = null;
  let dueMs = 0;
  return async () => {
    if (performance.now() >= dueMs) {
      history = await admin("GET", "/history");
      dueMs = performance.now() + 500 * history.interval_seconds;
    }
    const points = history.points.map(({ time_ms, load, missing_hosts }) => ({
      timeMs: time_ms,
      values: load ?? {},
      isPartial: Boolean(load) && missing_hosts.length > 0,
    }));
    return [
      missingHosts(history),
      h(
        "div.charts",
        CHARTS.map((chart) => lineChart(chart, points)),
      ),
    ];
  };
}
