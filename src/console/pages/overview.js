// The overview: health, capacity, load, and problems that need attention.

import { admin, unless } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, capitalize, count, duration, number, percent } from "../lib/format.js";
import { sampleMetrics } from "../lib/metrics.js";
import { s3Endpoint, server } from "../lib/session.js";
import {
  card,
  facts,
  failure,
  link,
  livePanel,
  meter,
  muted,
  namedLink,
  notice,
  pageHeader,
  table,
  tile,
} from "../lib/widgets.js";
import { historyCharts } from "./history.js";
import { driveName, isNearlyFull } from "./hosts.js";

const INTERVAL_MS = 2000;
/** Listing the jobs reads the segment rows of all tiers. */
const JOBS_INTERVAL_MS = 30_000;
const FULL_WARNING = 0.85;
/** The states of the server whose causes have notices of their own. */
const EXPLAINED_STATES = ["ok", "degraded", "full", "read-only"];
const QUEUE_AGE_WARNING_SECONDS = 300;

/**
 * Returns `[applies, tone, text]` for each problem of the cluster.
 * @param {Schemas["ClusterStatus"]} cluster
 */
function clusterProblems(cluster) {
  const pgs = (value) => count(value, "placement group");
  const { unreadable_bodies: unreadable, degraded_bytes: degraded } = cluster.erasure ?? {};
  const heldWrites = cluster.hold?.pauses_writes ? " and the changes of clients" : "";
  const fullEffect = (drive) => (drive.is_bypassed ? "writes continue with less redundancy" : "uploads are rejected");
  return [
    [cluster.leader === null, "bad", "The cluster has no leader, so buckets and users cannot be changed."],
    [cluster.is_read_only, "bad", "This host serves only reads, because it has no quorum."],
    [cluster.serves_stale_reads, "warning", "Reads may be outdated until `stria cluster read-only off`."],
    [cluster.pgs_unavailable, "bad", `${pgs(cluster.pgs_unavailable)} cannot serve writes, and perhaps reads.`],
    [unreadable, "bad", `${count(unreadable, "erasure-coded object")} cannot be read.`],
    [cluster.pgs_degraded, "warning", `Replicas are missing in ${pgs(cluster.pgs_degraded)}.`],
    [degraded, "warning", `${bytes(degraded)} of erasure-coded objects lack fragments.`],
    [cluster.is_rebalance_paused, "warning", "Rebalancing is paused."],
    [cluster.hold, "warning", `The cluster is on hold, so repairs${heldWrites} are paused.`],
    [cluster.pgs_frozen, "warning", `After a recovery, fragments are not freed in ${pgs(cluster.pgs_frozen)}.`],
    ...(cluster.shared_hardware ?? []).map(({ name, drives, is_allowed: isAllowed }) => [
      !isAllowed,
      "warning",
      `${count(drives.length, "drive")} share the ${name}, so they would fail together.`,
    ]),
    ...cluster.drives.flatMap((drive) => [
      [!drive.is_up, "bad", `${driveName(drive)} is down.`],
      [drive.is_full, "bad", `${driveName(drive)} is full, so ${fullEffect(drive)}. Free space or add a drive.`],
      [isNearlyFull(drive), "warning", `${driveName(drive)} is ${drive.used_percent} % full.`],
      [drive.is_up && drive.sync === "out_of_sync", "warning", `${driveName(drive)} is out of sync.`],
      [drive.is_slow, "warning", `${driveName(drive)} is slow.`],
      [drive.has_wrong_clock, "warning", `The clock of ${drive.host} at ${drive.address} is wrong.`],
    ]),
  ];
}

/**
 * Returns the problems of this host, except for lack of space, which a cluster reports by drive.
 * @param {Schemas["Health"]} health
 */
function serverProblems(health, sample) {
  const corruptions = sample.sum("stria_corruptions");
  const command = health.pgs_unavailable > 0 ? "stria cluster recover" : "stria drive replace";
  const describeDrive = (path) => `The drive ${path} is not in service. If it is lost, see ${command}.`;
  const cores = (field, text) => [health[field]?.length, "bad", `${text} (core ${health[field]?.join(", ")}).`];
  return [
    [!EXPLAINED_STATES.includes(health.status), "warning", `The server reports the state “${health.status}”.`],
    [health.drive_not_responding, "bad", "A drive that the server needs does not respond."],
    [health.metadata_lost, "bad", "The metadata database is corrupt or missing."],
    [health.drives_with_different_metadata?.length, "bad", "The drives have different metadata; see the server's log."],
    [health.drives_overwritten?.length, "bad", "Another program has overwritten a drive; see stria status."],
    [health.drives_unreachable?.length, "bad", "This host cannot reach some drives that are up; check the network."],
    [health.root_keys_missing?.length, "bad", "A root key is missing from the key file; its objects cannot be read."],
    cores("cores_not_responding", "A core does not respond"),
    cores("cores_with_failed_log", "A write-ahead log has failed"),
    cores("cores_with_missing_volume", "A volume is missing"),
    [health.pgs_needing_repair, "bad", `${count(health.pgs_needing_repair, "placement group")} need repair.`],
    ...(health.drives_down ?? []).map((path) => [true, "bad", describeDrive(path)]),
    [corruptions, "bad", `Reads or scrubs have found ${count(corruptions, "unrepaired corruption")}.`],
  ];
}

/** @param {Schemas["Health"]} health */
function standaloneProblems(health, usedFraction) {
  const isFull = health.cores_with_full_volume.length > 0;
  return [
    [isFull, "bad", "A volume is full, so uploads are rejected. Free space or add a drive."],
    [!isFull && usedFraction >= FULL_WARNING, "warning", `Storage is ${percent(usedFraction)} full.`],
  ];
}

/**
 * Shows the space that new objects can take in a cluster, and the usage of its fullest drive.
 * @param {Schemas["ClusterStatus"]} cluster
 */
function usableSpaceTile({ drives, usable_bytes: usable }) {
  const fullest = Math.max(...drives.map((drive) => drive.used_percent ?? 0)) / 100;
  return tile(
    "Usable space",
    bytes(usable),
    meter("Space in use on the fullest drive", fullest, { warns: true }),
    muted(`after redundancy; fullest drive ${percent(fullest)}`),
  );
}

/** Returns the problem that history holds space, for a store that is short of it. */
function historyProblem(sample) {
  const held = sample.sum("stria_bucket_history_bytes");
  return [held > 0, "warning", `Undelete windows and snapshots hold ${bytes(held)}; see stria history status.`];
}

function queueProblems(sample) {
  const failed = sample.sum("stria_outbox_failed");
  const oldest = Math.max(0, ...sample.series("stria_outbox_oldest_seconds").map(({ value }) => value));
  const down = (family, label) =>
    sample
      .series(family)
      .map(({ labels, value }) => [value === 0, "warning", `The ${label} ${labels[label]} is down.`]);
  return [
    [failed, "warning", `${count(failed, "delivery", "deliveries")} of events or replicas failed.`],
    [oldest > QUEUE_AGE_WARNING_SECONDS, "warning", `A queue is ${duration(oldest)} behind.`],
    ...down("stria_remote_up", "remote"),
    ...down("stria_site_up", "site"),
  ];
}

/** The jobs whose errors have no other notice. */
const REPORTED_JOBS = ["root-credentials", "tier-segments", "failed-entries", "loss-count"];
const PAUSE_TEXTS = {
  remote: (subject) => `The remote ${subject} is paused.`,
  "lifecycle-rules": () => "The lifecycle rules of some buckets are paused.",
  "tier-ownership": (subject) => `The tier of ${subject} is read-only, because it belongs to another store.`,
  "ledger-appends": (subject) => `The ledger ${subject} is frozen.`,
  "recovered-copies": () => "The store was recovered from copies, so lifecycle rules and deliveries are paused.",
  "deep-scrub": () => "Scrubbing is paused.",
};

/** @param {Schemas["JobSummary"][]} jobs */
function jobProblems(jobs) {
  return jobs.map(({ name, subject, state, last_error: error }) =>
    REPORTED_JOBS.includes(name)
      ? [true, name === "tier-segments" ? "bad" : "warning", `${capitalize(error)}.`]
      : [state === "paused" && name in PAUSE_TEXTS, "warning", PAUSE_TEXTS[name]?.(subject)],
  );
}

/** Returns a function that loads the problems of the jobs, at most once in `JOBS_INTERVAL_MS`. */
function jobProblemLoader() {
  let problems = [];
  let dueMs = 0;
  return async () => {
    if (performance.now() >= dueMs) {
      problems = jobProblems((await admin("GET", "/jobs")).jobs);
      dueMs = performance.now() + JOBS_INTERVAL_MS;
    }
    return problems;
  };
}

function attention(byPage) {
  const notices = Object.entries(byPage).flatMap(([page, problems]) => {
    const present = new Map(problems.filter(([applies]) => applies).map(([, tone, text]) => [text, tone]));
    return [...present].map(([text, tone]) => notice(tone, text, " ", link("Details", [page])));
  });
  return card({ title: "Needs attention" }, notices.length > 0 ? notices : notice("good", "Nothing needs attention."));
}

/** @param {Schemas["ClusterStatus"]} cluster */
function clusterTiles({ drives, failures_tolerated: tolerated }) {
  const ofHosts = tolerated.find(({ domain }) => domain === "host");
  const ofDrives = tolerated.find(({ domain }) => domain === "drive");
  return [
    tile(
      "Drives up",
      `${drives.filter((drive) => drive.is_up).length} of ${drives.length}`,
      link("Hosts and drives", ["hosts"]),
    ),
    ofDrives &&
      tile(
        "Can lose",
        count(ofDrives.service, "drive"),
        muted(ofHosts?.service ? `or ${count(ofHosts.service, "host")}, and keep serving` : "and keep serving"),
      ),
  ];
}

function contentTiles(sample) {
  const buckets = sample.series("stria_bucket_objects").length;
  const historyBytes = sample.sum("stria_bucket_history_bytes");
  const included = historyBytes > 0 ? `old versions and ${bytes(historyBytes)} of history` : "old versions";
  return [
    tile("Objects", number(sample.sum("stria_bucket_objects")), muted(`in ${count(buckets, "bucket")}`)),
    tile("Stored", bytes(sample.sum("stria_bucket_bytes")), muted(`including ${included}`)),
  ];
}

function largestBuckets(sample) {
  const buckets = sample
    .series("stria_bucket_bytes")
    .toSorted((a, b) => b.value - a.value)
    .slice(0, 5);
  const columns = [
    ["Bucket", ({ labels }) => namedLink("bucket", labels.bucket, ["buckets", labels.bucket])],
    ["Size", ({ value }) => bytes(value), "number"],
  ];
  const none = h("p.muted", "There are no buckets yet. ", link("Create the first one.", ["buckets"]));
  return card({ title: "Largest buckets" }, table(columns, buckets, none));
}

/**
 * @param {Schemas["Health"]} health
 * @param {Schemas["ClusterStatus"]} cluster
 */
function overview(health, cluster, sample, charts, ofJobs) {
  const totalBytes = sample.sum("stria_volume_bytes");
  const freeBytes = sample.sum("stria_volume_free_bytes");
  const usedFraction = 1 - freeBytes / totalBytes;
  const hasLostData = ofJobs.some(([applies, tone]) => applies && tone === "bad");
  const isHealthy = health.status === "ok" && !cluster?.pgs_degraded && !cluster?.pgs_unavailable && !hasLostData;
  const status = isHealthy ? "Healthy" : capitalize(health.status === "ok" ? "degraded" : health.status);
  const lacksSpace = cluster
    ? cluster.drives.some((drive) => drive.is_full || isNearlyFull(drive))
    : standaloneProblems(health, usedFraction).some(([applies]) => applies);
  const details = facts([
    ["S3 endpoint", s3Endpoint() && h("code", s3Endpoint())],
    ["Region", server.region],
    ["Version", health.version],
    ["Durability", capitalize(health.sync)],
    ["Memory in use", bytes(sample.sum("process_resident_memory_bytes"))],
    ["Connections", number(sample.sum("stria_connections"))],
  ]);
  return [
    h(
      "div.tiles",
      tile(
        "Status",
        h(`span.status.${isHealthy ? "good" : "warning"}`, status),
        muted(`up for ${duration(health.uptime_seconds)}`),
      ),
      cluster
        ? usableSpaceTile(cluster)
        : tile(
            "Free space",
            bytes(freeBytes),
            meter("Space in use", usedFraction, { warns: true }),
            muted(`of ${bytes(totalBytes)}`),
          ),
      cluster && clusterTiles(cluster),
      contentTiles(sample),
    ),
    attention({
      hosts: [
        ...serverProblems(health, sample),
        ...(cluster ? clusterProblems(cluster) : standaloneProblems(health, usedFraction)),
      ],
      buckets: lacksSpace ? [historyProblem(sample)] : [],
      replication: queueProblems(sample),
      jobs: ofJobs,
    }),
    charts,
    h("div.columns", card({ title: "This server" }, details), largestBuckets(sample)),
  ];
}

export function overviewPage({ signal }) {
  const drawCharts = historyCharts();
  const loadJobProblems = jobProblemLoader();
  const load = async () => {
    const [health, cluster, sample, charts, ofJobs] = await Promise.all([
      admin("GET", "/health", { accept: [503] }),
      unless([404], admin("GET", "/cluster/status")),
      sampleMetrics(),
      drawCharts().catch(failure),
      loadJobProblems().catch(() => [[true, "warning", "The state of the background jobs is unknown."]]),
    ]);
    return overview(health, cluster, sample, charts, ofJobs);
  };
  return [
    pageHeader({ title: "Overview", subtitle: "Health, and the load of all hosts in the last hour" }),
    livePanel(signal, INTERVAL_MS, load),
  ];
}
