// Rolls a versioned bucket back to an earlier time, with the requests of `stria undo`.
//
// It only adds versions and delete markers, and a repeated run skips the keys that are done.

import { getConfig, s3, services } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { confirmDialog, field, formDialog } from "../lib/form.js";
import { count, time } from "../lib/format.js";
import { nowMs } from "../lib/session.js";
import { toast } from "../lib/widgets.js";
import { listVersions } from "./objects.js";

const CONCURRENCY = 6;

/** Rolls back one key, whose `versions` are newest first. Returns the name of its counter. */
async function undoKey({ bucket, toMs, isDryRun }, versions) {
  const [{ key, versionId, isDeleteMarker }] = versions;
  const then = versions.find(({ modified }) => Math.floor(Date.parse(modified) / 1000) * 1000 <= toMs);
  if (!then || then.isDeleteMarker) {
    if (isDeleteMarker) return "unchanged";
    if (!isDryRun) await s3("DELETE", { bucket, key });
    return "deleted";
  }
  if (then.versionId === versionId) return "unchanged";
  const query = { versionId: then.versionId, "dry-run": String(isDryRun) };
  const reverted = await services("POST", "/-/v1/revert/{bucket}/{key}", { params: { bucket, key }, query });
  return reverted.is_changed ? "restored" : "unchanged";
}

/** Rolls back all keys and counts them. It shows its progress in `status`, and stops if that is closed. */
async function undo(task, status) {
  const counts = { restored: 0, deleted: 0, unchanged: 0 };
  const keys = listVersions(task.bucket, task.prefix);
  const work = async () => {
    for await (const versions of keys) {
      if (!status.isConnected) throw new Error("The rollback was stopped.");
      const counter = await undoKey(task, versions).catch((error) => {
        throw new Error(`${versions[0].key}: ${error.message}`);
      });
      counts[counter] += 1;
      fill(status, `Checked ${count(counts.restored + counts.deleted + counts.unchanged, "key")}.`);
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, work));
  return counts;
}

const statusLine = () => h("p.muted", { role: "status" });

function confirmUndo(task, { restored, deleted }, reload) {
  if (restored + deleted === 0) return toast("Nothing has changed since that time.");
  const status = statusLine();
  const text =
    `This restores ${count(restored, "object")} and deletes ${count(deleted, "object")}. ` +
    "No version is removed, so you can undo it. Keep this dialog open; if it is interrupted, start it again.";
  const submit = () => undo({ ...task, isDryRun: false }, status).finally(reload);
  const title = `Roll back to ${time(task.toMs)}?`;
  confirmDialog({ title, text, label: "Roll back", submit, done: "Rolled back" }, status);
}

/** Asks for a time, shows what would change, and rolls back after a confirmation. */
export async function undoDialog(bucket, prefix, reload) {
  if ((await getConfig({ bucket }, "versioning")).Status !== "Enabled") {
    throw new Error("Only a bucket with versioning can be rolled back.");
  }
  const status = statusLine();
  const submit = async ({ to, prefix }) => {
    const task = { bucket, prefix, toMs: new Date(to).getTime(), isDryRun: true };
    if (task.toMs > nowMs()) throw new Error("Choose a time in the past.");
    return { task, counts: await undo(task, status) };
  };
  formDialog(
    { title: "Undo changes", label: "Preview", submit, then: ({ task, counts }) => confirmUndo(task, counts, reload) },
    field("to", "Roll back to", { type: "datetime-local", step: 1, required: true, hint: "In your local time." }),
    field("prefix", "Prefix", { value: prefix, hint: "Optional. Other keys stay as they are." }),
    status,
  );
}
