// Nodes, drives, volumes, and the progress of repair and scrubbing.

import { admin, unless } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { confirmDialog } from "../lib/form.js";
import { bytes, capitalize, count, duration, number, percent, time } from "../lib/format.js";
import { sampleMetrics } from "../lib/metrics.js";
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

/** Names a core or a volume. On a server with several drives, each node numbers its own. */
export const withNode = (name, node) => (node === undefined ? name : `${name} of node ${node}`);

function nodeState(node) {
  const conditions = [
    [node.state !== "active", capitalize(node.state), "neutral"],
    [node.is_leader, "Leader", "neutral"],
    [node.is_slow, "Slow", "warning"],
    [node.is_full, "Full", "bad"],
    [node.has_wrong_clock, "Wrong clock", "warning"],
    [node.corrupt_replicas, "Corruption", "bad"],
    [node.pgs_backfilling, "Backfilling", "neutral"],
  ];
  const present = conditions.filter(([applies]) => applies).map(([, text, tone]) => badge(text, tone));
  return h("div.inline", node.is_up ? badge("Up", "good") : badge("Down", "bad"), present);
}

function nodesCard(cluster, reload) {
  const control = ({ node, state }) => {
    const command = (name) => admin("POST", `/cluster/nodes/${node}/${name}`);
    const text =
      "It gives up its primaries, and its replicas are not rebuilt elsewhere while it is down for maintenance.";
    const drain = () =>
      confirmDialog({
        title: `Drain node ${node}?`,
        label: "Drain",
        text,
        submit: () => command("drain"),
        then: reload,
      });
    if (state === "active") return button("Drain", drain);
    return ["drained", "out"].includes(state) && button("Activate", () => command("activate").then(reload));
  };
  const columns = [
    ["Node", (node) => [h("div", `Node ${node.node}`), h("small", node.address)]],
    ["State", nodeState],
    ["PGs", (node) => number(node.pgs), "number optional"],
    ["Primary of", (node) => number(node.primary_pgs), "number optional"],
    ["Used", (node) => bytes(node.used_bytes), "number optional"],
    ["Log flush", (node) => duration(node.flush_ms && node.flush_ms / 1000), "number optional"],
    ["", control, "controls"],
  ];
  return card({ title: "Nodes" }, table(columns, cluster.nodes));
}

function repairCard(cluster, reload) {
  const { pgs, pgs_degraded: degraded, erasure, is_rebalance_paused: isPaused } = cluster;
  const toggle = () => admin("POST", `/cluster/maintenance/${isPaused ? "disable" : "enable"}`).then(reload);
  const eta = erasure?.repair_eta_seconds;
  const rebuilding = erasure?.repair_bytes > 0 && [
    bytes(erasure.repair_bytes),
    eta && `, about ${duration(eta)} at ${bytes(erasure.repair_bytes_per_second)}/s`,
  ];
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
      ["Fragments to rebuild", rebuilding || "None"],
      ["Can still lose", tolerated || "Nothing"],
    ]),
  );
}

function drivesCard(drives) {
  const columns = [
    ["Drive", (drive) => [h("div", h("code", drive.path ?? "Unknown")), h("small", drive.problem ?? drive.device)]],
    ["State", (drive) => badge(capitalize(drive.state), DRIVE_TONES[drive.state])],
    ["Node", (drive) => drive.node, "number optional"],
    ["Used", (drive) => bytes(drive.used_bytes), "number optional"],
  ];
  return card(
    { title: "Drives", subtitle: "Add, replace and remove drives with the command stria drive." },
    table(columns, drives),
  );
}

function volumesCard(sample) {
  const volumes = sample.series("stria_volume_bytes").map(({ labels, value }) => {
    const isSame = ({ volume, drive_node }) => volume === labels.volume && drive_node === labels.drive_node;
    return {
      name: withNode(`Volume ${labels.volume}`, labels.drive_node),
      size: value,
      free: sample.sum("stria_volume_free_bytes", isSame),
    };
  });
  const columns = [
    ["Volume", (volume) => volume.name],
    ["Used", (volume) => gauge(`Space used on ${volume.name}`, 1 - volume.free / volume.size, { warns: true })],
    ["Free", (volume) => bytes(volume.free), "number"],
    ["Size", (volume) => bytes(volume.size), "number optional"],
  ];
  return card({ title: "Volumes of this server" }, table(columns, volumes));
}

function scrubCard(scrub, reload) {
  const start = (depth) => async () => {
    await admin("POST", `/scrub/${depth}`);
    toast(`Started a ${depth} scrub`);
    await reload();
  };
  const columns = [
    ["Core", (core) => withNode(`Core ${core.core}`, core.node)],
    [
      "Deep scrub",
      (core) =>
        core.deep_begun_ms > core.deep_done_ms
          ? gauge("Scrub progress", Math.min(core.bytes_of_pass / core.bytes_in_use || 0, 1))
          : muted("Idle"),
    ],
    ["Verified", (core) => bytes(core.bytes_verified), "number optional"],
    ["Last completed", (core) => (core.deep_done_ms ? time(core.deep_done_ms) : "Not yet"), "number optional"],
  ];
  const corruption = ({ repaired, text }) => notice(repaired ? "neutral" : "bad", repaired && "Repaired: ", text);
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
    table(columns, scrub.cores),
  );
}

export function nodesPage({ signal }) {
  const load = async (reload) => {
    const [cluster, drives, scrub, sample] = await Promise.all([
      unless([404], admin("GET", "/cluster/status")),
      unless([404], admin("GET", "/drives")),
      admin("GET", "/scrub"),
      sampleMetrics(),
    ]);
    return [
      cluster
        ? [nodesCard(cluster, reload), repairCard(cluster, reload)]
        : notice(
            "neutral",
            "This is a standalone server, which keeps one copy of each object. Several drives or nodes add redundancy.",
          ),
      drives && drivesCard(drives),
      volumesCard(sample),
      scrubCard(scrub, reload),
    ];
  };
  return [pageHeader({ title: "Nodes and drives" }), livePanel(signal, INTERVAL_MS, load)];
}
