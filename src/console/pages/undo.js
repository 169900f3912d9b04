// Rolls a versioned bucket back to an earlier time, with the requests of `stria undo`.
//
// It only adds versions and delete markers, and a repeated run skips the keys that are done.

import { getConfig, s3, services } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { confirmDialog, field, formDialog } from "../lib/form.js";
import { count, time } from "../lib/format.js";
import { nowMs } from "../lib/session.js";
import { notice, toast } from "../lib/widgets.js";

const CONCURRENCY = 6;
/** The most keys with an uncertain state that the preview names. */
const DOUBTS_MAX = 10;

/** Yields the pages of the server's plan. */
async function* listPlan({ bucket, prefix, toMs }) {
  let after;
  do {
    const query = { to: String(Math.floor(toMs / 1000)), prefix, after };
    const plan = await services("GET", "/-/v1/undo/{bucket}", { params: { bucket }, query });
    yield plan;
    after = plan.next;
  } while (after);
}

/** Carries out one step of the plan. Returns the name of its counter. */
async function undoKey({ bucket, isDryRun }, { key, version_id: versionId, deletes }) {
  if (deletes) {
    if (!isDryRun) await s3("DELETE", { bucket, key });
    return "deleted";
  }
  if (!versionId) return "unchanged";
  const query = { versionId, "dry-run": String(isDryRun) };
  const reverted = await services("POST", "/-/v1/revert/{bucket}/{key}", { params: { bucket, key }, query });
  return reverted.is_changed ? "restored" : "unchanged";
}

/** Rolls back all keys and counts them. It shows its progress in `status`, and stops if that is closed. */
async function undo(task, status) {
  const counts = { restored: 0, deleted: 0, unchanged: 0, uncertain: 0 };
  const doubts = [];
  const advance = (counter, keys) => {
    if (!status.isConnected) throw new Error("The rollback was stopped.");
    counts[counter] += keys;
    fill(status, `Checked ${count(counts.restored + counts.deleted + counts.unchanged, "key")}.`);
  };
  async function* listSteps() {
    for await (const plan of listPlan(task)) {
      advance("unchanged", plan.unchanged);
      yield* plan.steps;
    }
  }
  const steps = listSteps();
  const work = async () => {
    for await (const step of steps) {
      const counter = await undoKey(task, step).catch((error) => {
        throw new Error(`${step.key}: ${error.message}`);
      });
      advance(counter, 1);
      if (!step.doubt) continue;
      counts.uncertain += 1;
      if (doubts.length < DOUBTS_MAX) doubts.push(`${step.key}: ${step.doubt}.`);
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, work));
  return { ...counts, doubts };
}

function doubtNotice(uncertain, doubts) {
  const text = `The state of ${count(uncertain, "key")} at that time is uncertain. Check the result yourself.`;
  const lines = [text, ...doubts];
  if (uncertain > doubts.length) lines.push("The command stria undo --dry-run names all of them.");
  const paragraphs = lines.map((line) => h("p", line));
  return notice("warning", paragraphs);
}

const statusLine = () => h("p.muted", { role: "status" });

function confirmUndo(task, { restored, deleted, uncertain, doubts }, reload) {
  if (restored + deleted + uncertain === 0) return toast("Nothing has changed since that time.");
  const status = statusLine();
  const text =
    `This restores ${count(restored, "object")} and deletes ${count(deleted, "object")}. ` +
    "No version is removed, so you can undo it. Keep this dialog open; if it is interrupted, start it again.";
  const submit = () => undo({ ...task, isDryRun: false }, status).finally(reload);
  const title = `Roll back to ${time(task.toMs)}?`;
  const warning = uncertain > 0 && doubtNotice(uncertain, doubts);
  confirmDialog({ title, text, label: "Roll back", submit, done: "Rolled back" }, warning, status);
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
