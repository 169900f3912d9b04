// The background work of the server, as `stria jobs` shows it.

import { admin } from "../lib/api.js";
import { bytes, capitalize, number, percent } from "../lib/format.js";
import { badge, card, livePanel, pageHeader, table } from "../lib/widgets.js";

const INTERVAL_MS = 2000;
const STATE_TONES = { running: "good", waiting: "neutral", failing: "bad", "not responding": "bad" };

/** @param {Schemas["JobSummary"]} job */
function progress({ done, remaining, unit }) {
  if (remaining === null) return "";
  const amount = (value) => (unit === "bytes" ? bytes(value) : `${number(value)} ${unit}`);
  if (done === null || done + remaining === 0) return `${amount(remaining)} left`;
  return `${percent(done / (done + remaining))} of ${amount(done + remaining)}`;
}

/** @type {Columns<Schemas["JobSummary"]>} */
const COLUMNS = [
  ["Job", ({ name }) => name],
  ["Subject", ({ subject }) => subject],
  ["State", ({ state }) => badge(capitalize(state), STATE_TONES[state])],
  ["Progress", progress, "number optional"],
  ["Last error", ({ last_error }) => last_error],
];

async function jobTables() {
  const { jobs } = await admin("GET", "/jobs");
  const idle = jobs.filter((job) => job.state === "idle" && !job.last_error);
  const active = jobs.filter((job) => !idle.includes(job));
  const hasSubjects = idle.some((job) => job.subject);
  return [
    card({ title: "Active" }, table(COLUMNS, active, "No background work is in progress.")),
    idle.length > 0 && card({ title: "Idle" }, table(COLUMNS.slice(0, hasSubjects ? 2 : 1), idle)),
  ];
}

export function jobsPage({ signal }) {
  return [pageHeader({ title: "Background jobs" }), livePanel(signal, INTERVAL_MS, jobTables)];
}
