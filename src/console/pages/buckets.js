// The list of buckets, and the heading that the pages of one bucket share.

import { admin, listBuckets, putConfig, s3, unless } from "../lib/api.js";
import { fill, h, navigate } from "../lib/dom.js";
import { checkbox, field, form, formDialog } from "../lib/form.js";
import { bytes, number, time } from "../lib/format.js";
import { loadHistory, setWindow } from "../lib/history.js";
import { saveSession, session } from "../lib/session.js";
import { button, card, empty, link, namedLink, pageHeader, panel, table, tabs, toast } from "../lib/widgets.js";

const PLACES_MAX = 10;
const WINDOW_SECONDS = 86_400;

/** The settings of a field for the name of a bucket. */
export const BUCKET_NAME = {
  required: true,
  pattern: "[a-z0-9][a-z0-9.\\-]{1,61}[a-z0-9]",
  hint: "3 to 63 lowercase letters, digits, dots and dashes",
};

export function bucketHeader(bucket, current, buttons) {
  const sections = [
    ["Objects", ["buckets", bucket]],
    ["History", ["buckets", bucket, "history"]],
    ["Settings", ["buckets", bucket, "settings"]],
    ["Rules", ["buckets", bucket, "rules"]],
  ];
  return [pageHeader({ title: bucket, trail: [link("Buckets", ["buckets"])], buttons }), tabs(sections, current)];
}

/** Gives a new bucket an undelete window, unless the store's default has given it a longer one. */
async function startWindow(bucket) {
  if ((await loadHistory(bucket)).window.seconds < WINDOW_SECONDS) await setWindow(bucket, WINDOW_SECONDS);
}

function createBucket() {
  const submit = async ({ bucket, isVersioned, isLocked, hasWindow }) => {
    await s3("PUT", { bucket }, { headers: isLocked ? { "x-amz-bucket-object-lock-enabled": "true" } : {} });
    if (isVersioned && !isLocked) {
      await putConfig({ bucket }, "versioning", "VersioningConfiguration", { Status: "Enabled" }).catch((error) =>
        toast(`The bucket was created without versioning. ${error.message}`, "bad"),
      );
    }
    if (hasWindow) {
      await startWindow(bucket).catch((error) =>
        toast(`The bucket was created, but its undelete window could not be set. ${error.message}`, "bad"),
      );
    }
    return bucket;
  };
  formDialog(
    { title: "Create bucket", label: "Create", submit, then: (bucket) => navigate(["buckets", bucket]) },
    field("bucket", "Name", BUCKET_NAME),
    checkbox("isVersioned", "Versioning", false, "Keep overwritten and deleted objects, so that you can restore them."),
    checkbox(
      "isLocked",
      "Object lock",
      false,
      "Allow retention periods and legal holds. Includes versioning, and is permanent.",
    ),
    checkbox("hasWindow", "Undelete window", true, "Keep whatever is overwritten or deleted for 24 hours."),
  );
}

/** Returns the usage by bucket name; null unless the server tells the user. */
async function loadUsage() {
  const usage = session.access.operator ? await admin("GET", "/usage").catch(() => null) : null;
  return usage && new Map(usage.buckets.map((bucket) => [bucket.name, bucket]));
}

/** Lets a user who may not list buckets open one by name, and remembers it for the session. */
function openByName() {
  const places = session.places ?? [];
  const routeOf = (place) => {
    const [bucket, ...folders] = place.split("/");
    return [["buckets", bucket], { prefix: folders.map((name) => `${name}/`).join("") }];
  };
  const submit = (values) => {
    const place = values.place.trim().replace(/^s3:\/\/|\/+$/g, "");
    saveSession({ ...session, places: [...new Set([place, ...places])].slice(0, PLACES_MAX) });
    navigate(...routeOf(place));
  };
  const subtitle = "You may not list buckets. Enter one that you have been given access to.";
  const placeField = field("place", "Bucket or folder", { required: true, placeholder: "docs/reports" });
  return card(
    { title: "Open a bucket", subtitle },
    h("div.inline-form", form({ label: "Open", kind: "primary", submit }, placeField)),
    places.length > 0 &&
      h(
        "div.inline.spaced",
        places.map((place) => namedLink("bucket", place, ...routeOf(place))),
      ),
  );
}

/** Returns a column with a count and a size from the usage; null if the count is 0 in all buckets. */
function reclaimableColumn(usage, title, countField, bytesField) {
  if (!usage || ![...usage.values()].some((bucket) => bucket[countField] > 0)) return null;
  const cell = (used) =>
    used?.[countField] ? `${number(used[countField])} (${bytes(used[bytesField])})` : "0";
  return [title, ({ Name }) => cell(usage.get(Name)), "number optional"];
}

async function bucketList() {
  const [buckets, usage] = await Promise.all([unless([403], listBuckets()), loadUsage()]);
  if (!buckets) return openByName();
  if (buckets.length === 0)
    return card({}, empty("bucket", "No buckets yet", "Create a bucket to store your first object."));
  const columns = [
    ["Name", ({ Name }) => namedLink("bucket", Name, ["buckets", Name])],
    usage && ["Objects", ({ Name }) => number(usage.get(Name)?.objects), "number optional"],
    usage && ["Size", ({ Name }) => bytes(usage.get(Name)?.bytes), "number"],
    reclaimableColumn(usage, "Noncurrent versions", "noncurrent_versions", "noncurrent_bytes"),
    reclaimableColumn(usage, "History", "history_objects", "history_bytes"),
    reclaimableColumn(usage, "Incomplete uploads", "uploads", "upload_bytes"),
    ["Created", ({ CreationDate }) => time(CreationDate), "number optional"],
  ];
  const rows = h("div.panel");
  const show = (text) =>
    fill(
      rows,
      table(
        columns,
        buckets.filter(({ Name }) => Name.includes(text)),
        "No bucket matches.",
      ),
    );
  const oninput = (event) => show(event.target.value.trim().toLowerCase());
  const filter = h("input", { type: "search", placeholder: "Filter buckets", "aria-label": "Filter buckets", oninput });
  return card({}, h("div.toolbar", filter), show(""));
}

export function bucketsPage() {
  const buttons = button("Create bucket", createBucket, { kind: "primary", icon: "plus" });
  return [pageHeader({ title: "Buckets", buttons }), panel(bucketList)];
}
