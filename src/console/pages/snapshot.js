// The folders and objects of a snapshot. They are read through its alias, and cannot be changed.

import { ApiError, unless } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { time } from "../lib/format.js";
import { loadHistory } from "../lib/history.js";
import { actions, button, card, empty, iconButton, link, notice, pageHeader, panel } from "../lib/widgets.js";
import { downloadFolderDialog } from "./folders.js";
import { details, head, preview } from "./object.js";
import { ObjectBrowser, download, fileName, folderLinks } from "./objects.js";
import { restoreDialog } from "./undo.js";

async function findSnapshot(bucket, name) {
  const snapshot = (await loadHistory(bucket)).snapshots.find((known) => known.name === name);
  if (!snapshot) throw new ApiError(404, "NoSuchSnapshot", `The bucket ${bucket} has no snapshot ${name}.`);
  return snapshot;
}

/** @param {Schemas["SnapshotStatus"]} snapshot */
function snapshotNotices({ alias, created_ms: createdMs, is_damaged: isDamaged }) {
  const text = `This is a read-only snapshot of ${time(createdMs)}. S3 clients read it as the bucket `;
  return [
    notice("neutral", text, h("code", alias), "."),
    isDamaged && notice("warning", "This snapshot is damaged: a disaster recovery may have lost some of its objects."),
  ];
}

function folderView(bucket, snapshot, route, { prefix }, signal) {
  const controls = ({ key, isFolder }) => {
    const name = fileName(key);
    const save = () =>
      isFolder ? downloadFolderDialog(snapshot.alias, key) : download({ bucket: snapshot.alias, key });
    const restore = () => restoreDialog({ bucket, snapshot, prefix: key, isOneKey: !isFolder });
    return actions(iconButton(`Restore ${name}`, "history", restore), iconButton(`Download ${name}`, "download", save));
  };
  const browser = new ObjectBrowser(snapshot.alias, { prefix }, { route, name: snapshot.name, controls });
  return card({}, browser.toolbar(signal), browser.listing);
}

async function objectView(target) {
  const headers = await unless([404], head(target));
  if (!headers) return card({}, empty("search", "The snapshot has no such object"));
  const content = panel(() => preview(target, headers));
  return h(
    "div.columns.wide-first",
    card({ title: "Preview" }, content),
    card({ title: "Details" }, details(target, headers)),
  );
}

export function snapshotPage({ path, query, signal }) {
  const [bucket, , name] = path;
  if (!name) throw new Error("This address names no snapshot.");
  const { key, prefix = "" } = query;
  const route = ["buckets", bucket, "snapshots", name];
  const found = findSnapshot(bucket, name);
  const content = panel(async () => {
    const snapshot = await found;
    const view = key ? objectView({ bucket: snapshot.alias, key }) : folderView(bucket, snapshot, route, query, signal);
    return [snapshotNotices(snapshot), await view];
  });
  const keys = key ? { prefix: key, isOneKey: true } : { prefix: prefix.slice(0, prefix.lastIndexOf("/") + 1) };
  const restore = async () => restoreDialog({ bucket, snapshot: await found, ...keys });
  const buttons = [
    key && button("Download", async () => download({ bucket: (await found).alias, key }), { icon: "download" }),
    button("Restore", restore, { kind: "primary", icon: "history" }),
  ];
  const trail = [
    link("Buckets", ["buckets"]),
    link(bucket, ["buckets", bucket]),
    link("History", ["buckets", bucket, "history"]),
    key && folderLinks(name, key, {}, route),
  ];
  return [pageHeader({ title: key ? fileName(key) : name, trail, buttons }), content];
}
