// Hosts, drives, shards, and the progress of repair and scrubbing.

import { admin, unless } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { confirmDialog } from "../lib/form.js";
import { bytes, capitalize, count, duration, number, percent, time } from "../lib/format.js";
import {
  badge,
  button,
  card,
  facts,
  livePanel,
  meter,
  muted,
  notice,
  pageHeader,
  table,
  toast,
} from "../lib/widgets.js";

const INTERVAL_MS = 3000;
const DRIVE_TONES = { up: "good", failed: "bad", missing: "bad", unavailable: "bad", empty: "warning" };

const gauge = (label, fraction, options) => h("div.gauge", meter(label, fraction, options), percent(fraction));

/**
 * Returns the name by which operators know a drive.
 * @param {{ host: string, drive: string }} name
 */
export const driveName = ({ host, drive }) => `${host}:${drive}`;

/** @param {Schemas["DriveStatus"]} drive */
export const isNearlyFull = (drive) => !drive.is_full && drive.fullness !== "normal";

/** @param {Schemas["DriveStatus"]} drive */
function driveState(drive) {
  const conditions = [
    [drive.state !== "active", capitalize(drive.state), "neutral"],
    [drive.is_leader, "Leader", "neutral"],
    [drive.is_up && drive.sync === "out_of_sync", "Out of sync", "warning"],
    [drive.sync === "rejoining", "Rejoining", "neutral"],
    [drive.is_slow, "Slow", "warning"],
    [drive.is_full, "Full", "bad"],
    [isNearlyFull(drive), "Nearly full", "warning"],
    [drive.has_wrong_clock, "Wrong clock", "warning"],
    [drive.broken_links.length, "Excluded", "bad"],
    [drive.corrupt_replicas, "Corruption", "bad"],
    [drive.pgs_backfilling, "Backfilling", "neutral"],
  ];
  const present = conditions.filter(([applies]) => applies).map(([, text, tone]) => badge(text, tone));
  return h("div.inline", drive.is_up ? badge("Up", "good") : badge("Down", "bad"), present);
}

/** @param {Schemas["ClusterStatus"]} cluster */
function hostsCard(cluster, reload) {
  /** @param {Schemas["DriveStatus"]} status */
  const control = ({ drive_id: id, state, ...name }) => {
    /** @param {"drain" | "activate"} name */
    const command = (name) => admin("POST", `/cluster/nodes/{node}/${name}`, { params: { node: id } });
    const text =
      "It gives up its primaries, and its replicas are not rebuilt elsewhere while it is down for maintenance.";
    const drain = () =>
      confirmDialog({
        title: `Drain ${driveName(name)}?`,
        label: "Drain",
        text,
        submit: () => command("drain"),
        then: reload,
      });
    if (state === "active") return button("Drain", drain);
    return name.is_up && ["drained", "out"].includes(state) && button("Activate", () => command("activate").then(reload));
  };
  /** @type {Columns<Schemas["DriveStatus"] & { isFirst: boolean }>} */
  const columns = [
    ["Host", (drive) => drive.isFirst && [h("div", drive.host), h("small", drive.address)]],
    ["Drive", (drive) => [h("div", h("code", drive.drive)), h("small", `id ${drive.drive_id}`)]],
    ["State", driveState],
    ["Shards", (drive) => number(drive.shards), "number optional"],
    ["PGs", (drive) => number(drive.pgs), "number optional"],
    ["Primary of", (drive) => number(drive.primary_pgs), "number optional"],
    ["Used", (drive) => bytes(drive.used_bytes), "number optional"],
    ["Log flush", (drive) => duration(drive.flush_ms && drive.flush_ms / 1000), "number optional"],
    ["", control, "controls"],
  ];
  const hosts = Map.groupBy(cluster.drives, ({ host, address }) => `${host} ${address}`);
  const rows = [...hosts.values()].flatMap((drives) => drives.map((drive, nth) => ({ ...drive, isFirst: nth === 0 })));
  return card({ title: "Hosts" }, table(columns, rows));
}

/** @param {Schemas["ClusterStatus"]} cluster */
function repairCard(cluster, reload) {
  const { pgs, pgs_degraded: degraded, erasure, is_rebalance_paused: isPaused } = cluster;
  const toggle = () => admin("POST", `/cluster/maintenance/${isPaused ? "disable" : "enable"}`).then(reload);
  const eta = erasure?.repair_eta_seconds;
  const rebuilding = erasure?.repair_bytes > 0 && [
    bytes(erasure.repair_bytes),
    eta && `, about ${duration(eta)} at ${bytes(erasure.repair_bytes_per_second)}/s`,
  ];
  const waiting = erasure?.unplaced_bytes > 0 && `${bytes(erasure.unplaced_bytes)}, waiting for a drive`;
  const tolerated = cluster.failures_tolerated
    .filter(({ service }) => service > 0)
    .map(({ domain, service }) => count(service, domain))
    .join(" or ");
  return card(
    { title: "Repair and rebalancing", buttons: button(isPaused ? "Resume rebalancing" : "Pause rebalancing", toggle) },
    h("p", `${number(pgs - degraded)} of ${count(pgs, "placement group")} (PGs) have all their replicas.`),
    gauge("Placement groups with all replicas", 1 - degraded / pgs),
    facts([
      ["Unavailable", count(cluster.pgs_unavailable, "PG")],
      ["Moving now", count(cluster.pgs_moving, "PG")],
      ["Yet to move", count(cluster.pgs_misplaced, "PG")],
      ["Missing replicas", number(cluster.replicas_missing)],
      ["Fragments to rebuild", rebuilding || waiting || "None"],
      ["Coded objects that lack fragments", degradedObjects(cluster)],
      ["Usable space", bytes(cluster.usable_bytes)],
      ["Can still lose", tolerated || "Nothing"],
    ]),
  );
}

/**
 * Lists numbers with consecutive ones combined, such as "0–7, 12".
 * @param {number[]} numbers
 */
function ranges(numbers) {
  const sorted = numbers.toSorted((a, b) => a - b);
  const firsts = sorted.filter((value, nth) => sorted[nth - 1] !== value - 1);
  const lasts = sorted.filter((value, nth) => sorted[nth + 1] !== value + 1);
  return firsts.map((first, nth) => (first === lasts[nth] ? first : `${first}–${lasts[nth]}`)).join(", ");
}

function standaloneCard() {
  const text = "This standalone server is one host with one drive, so it keeps one copy of each object.";
  return card({ title: "Hosts" }, notice("neutral", text, " More drives or hosts add redundancy."));
}

/**
 * @param {Schemas["LocalDriveStatus"][]} drives
 * @param {Schemas["ScrubStatus"]["shards"]} shards
 */
function drivesCard(drives, shards) {
  const nameOf = ({ host, path, drive_id: id }) => (path ? driveName({ host, drive: path }) : `Drive ${id}`);
  const toneOf = ({ state, problem }) => (state === "up" && problem ? "warning" : DRIVE_TONES[state]);
  const ifKnown = (cell) => (drive) => drive.used_percent !== null && cell(drive);
  const used = (drive) => gauge(`Space used on ${nameOf(drive)}`, drive.used_percent / 100, { warns: true });
  const shardsOf = ({ drive_id: id }) => {
    const cores = shards.filter((shard) => shard.drive_id === id).map(({ core }) => core);
    const where = `on ${cores.length === 1 ? "core" : "cores"} ${ranges(cores)}`;
    return cores.length > 0 && [h("div", number(cores.length)), h("small", where)];
  };
  /** @type {Columns<Schemas["LocalDriveStatus"]>} */
  const columns = [
    ["Drive", (drive) => [h("div", h("code", nameOf(drive))), h("small", drive.problem ?? drive.device)]],
    ["State", (drive) => badge(capitalize(drive.state), toneOf(drive))],
    ["Shards", shardsOf, "optional"],
    ["Used", ifKnown(used)],
    ["Free", ifKnown((drive) => bytes(drive.available_bytes)), "number"],
  ];
  return card(
    { title: "Drives", subtitle: "The drives of this host. In a cluster, change them with stria drive." },
    table(columns, drives),
  );
}

/**
 * Combines the progress of the shards of each drive.
 * @param {Schemas["ScrubStatus"]["shards"]} shards
 */
function scrubRows(shards) {
  const sorted = shards.toSorted((a, b) => a.drive_id - b.drive_id || a.core - b.core);
  const groups = Map.groupBy(sorted, ({ drive }) => drive);
  return Array.from(groups, ([name, group]) => {
    const isActive = (shard) => shard.deep_begun_ms > shard.deep_done_ms;
    const sum = (of) => group.reduce((total, shard) => total + of(shard), 0);
    const done = sum((shard) => (isActive(shard) ? shard.bytes_of_pass : shard.bytes_in_use));
    return {
      name,
      isActive: group.some(isActive),
      progress: Math.min(done / sum((shard) => shard.bytes_in_use) || 0, 1),
      verified: sum((shard) => shard.bytes_verified),
      doneMs: Math.min(...group.map((shard) => shard.deep_done_ms)),
    };
  });
}

/** @param {Schemas["ScrubStatus"]} scrub */
function scrubCard(scrub, reload) {
  /** @param {"shallow" | "deep"} depth */
  const start = (depth) => async () => {
    await admin("POST", `/scrub/${depth}`);
    toast(`Started a ${depth} scrub`);
    await reload();
  };
  const columns = [
    ["Drive", ({ name }) => h("code", name)],
    ["Deep scrub", ({ isActive, progress }) => (isActive ? gauge("Scrub progress", progress) : muted("Idle"))],
    ["Verified", ({ verified }) => bytes(verified), "number optional"],
    ["Last completed", ({ doneMs }) => (doneMs ? time(doneMs) : "Not yet"), "number optional"],
  ];
  /** @param {Schemas["KnownCorruption"]} known */
  const corruption = ({ repaired, drive, text }) =>
    notice(repaired ? "neutral" : "bad", repaired && "Repaired: ", drive && `${drive}: `, text);
  return card(
    {
      title: "Scrubbing",
      subtitle: `Reads all data back every ${duration(scrub.period_seconds)} to find corruption.`,
      buttons: [button("Shallow scrub", start("shallow")), button("Deep scrub", start("deep"))],
    },
    scrub.corruptions.length > 0
      ? scrub.corruptions.slice(0, 20).map(corruption)
      : notice("good", "No corruption is known."),
    scrub.corruptions.length > 20 && muted(`The command stria scrub lists all ${number(scrub.corruptions.length)}.`),
    table(columns, scrubRows(scrub.shards)),
  );
}

export function hostsPage({ signal }) {
  const load = async (reload) => {
    const [cluster, drives, scrub] = await Promise.all([
      unless([404], admin("GET", "/cluster/status")),
      admin("GET", "/drives"),
      admin("GET", "/scrub"),
    ]);
    return [
      cluster ? [hostsCard(cluster, reload), repairCard(cluster, reload)] : standaloneCard(),
      drivesCard(drives, scrub.shards),
      scrubCard(scrub, reload),
    ];
  };
  return [pageHeader({ title: "Hosts and drives" }), livePanel(signal, INTERVAL_MS, load)];
}

function degradedObjects({ erasure, pgs_uncounted: uncounted }) {
  const known = erasure?.degraded_bytes ?? 0;
  if (uncounted && erasure?.fragments) return `At least ${bytes(known)}; ${count(uncounted, "PG")} not counted`;
  return known ? bytes(known) : "None";
}
