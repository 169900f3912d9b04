// Rolls a bucket back to an earlier time or a snapshot, with the requests of `stria undo`.
//
// A task has the `bucket`, the `prefix` of its keys, and either `toMs` or a `snapshot`. It may have
// `isOneKey`, a destination `into`, and `allowsWiderAccess`. A repeated run skips the keys that are
// done. A destination that would not keep what the run replaces gets a snapshot first.

import { s3, services } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { checkbox, confirmDialog, field, formDialog, openDialog } from "../lib/form.js";
import { count, time } from "../lib/format.js";
import { createSnapshot, timedName } from "../lib/history.js";
import { nowMs } from "../lib/session.js";
import { actions, button, notice, toast } from "../lib/widgets.js";

const CONCURRENCY = 6;
/** The most changed keys that the preview names, and the most with an uncertain state. */
const NAMED_KEYS_MAX = 10;

const destinationOf = ({ bucket, into }) => into ?? bucket;

/** Returns the query parameters that the plan and its steps share. */
function commonQuery({ toMs, snapshot, into, allowsWiderAccess }) {
  const state = snapshot ? { snapshot: snapshot.name } : { to: String(Math.floor(toMs / 1000)) };
  return { ...state, into, "allow-wider-access": allowsWiderAccess ? "true" : undefined };
}

/** Yields the pages of the server's plan. */
async function* listPlan(task) {
  const { bucket, prefix, isOneKey } = task;
  let after;
  do {
    const query = { ...commonQuery(task), prefix, exact: isOneKey ? "true" : undefined, after };
    const plan = await services("GET", "/-/v1/undo/{bucket}", { params: { bucket }, query });
    yield plan;
    after = plan.next;
  } while (after);
}

/** Carries out one step of the plan. Returns the names of the counters that it adds to. */
async function undoKey(task, { key, version_id: versionId, deletes }) {
  const { bucket, isDryRun } = task;
  if (deletes) {
    if (!isDryRun) await s3("DELETE", { bucket: destinationOf(task), key });
    return ["deleted"];
  }
  if (!versionId) return ["unchanged"];
  const query = { ...commonQuery(task), versionId, "dry-run": String(isDryRun) };
  const reverted = await services("POST", "/-/v1/revert/{bucket}/{key}", { params: { bucket, key }, query });
  return [reverted.is_changed ? "restored" : "unchanged", ...(reverted.has_withheld_grants ? ["withheld"] : [])];
}

/** Rolls back all keys and counts them. It shows its progress in `status`, and stops if that is closed. */
async function undo(task, status) {
  const counts = { restored: 0, deleted: 0, unchanged: 0, uncertain: 0, withheld: 0, archived: 0 };
  const [changes, doubts] = [[], []];
  let [isReversible, precedesWindow] = [true, false];
  const advance = (counter, keys) => {
    if (!status.isConnected) throw new Error("The rollback was stopped.");
    counts[counter] += keys;
    fill(status, `Checked ${count(counts.restored + counts.deleted + counts.unchanged, "key")}.`);
  };
  async function* listSteps() {
    for await (const plan of listPlan(task)) {
      isReversible &&= plan.is_reversible;
      precedesWindow ||= plan.precedes_window;
      counts.archived += plan.archived;
      advance("unchanged", plan.unchanged);
      yield* plan.steps;
    }
  }
  const steps = listSteps();
  const work = async () => {
    for await (const step of steps) {
      const counters = await undoKey(task, step).catch((error) => {
        throw new Error(`${step.key}: ${error.message}`);
      });
      for (const counter of counters) advance(counter, 1);
      if (counters[0] !== "unchanged" && changes.length < NAMED_KEYS_MAX) changes.push(step);
      if (!step.doubt) continue;
      counts.uncertain += 1;
      if (doubts.length < NAMED_KEYS_MAX) doubts.push(`${step.key}: ${step.doubt}.`);
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, work));
  return { ...counts, changes, doubts, isReversible, precedesWindow };
}

function changeList(changes, total) {
  const sorted = changes.toSorted((one, other) => (one.key < other.key ? -1 : 1));
  const items = sorted.map(({ key, deletes }) => h("li", deletes ? "Delete " : "Restore ", h("code", key)));
  return h("ul", items, total > changes.length && h("li", `and ${count(total - changes.length, "other key")}`));
}

function doubtNotice(uncertain, doubts) {
  const text = `The state of ${count(uncertain, "key")} at that time is uncertain. Check the result yourself.`;
  const lines = [text, ...doubts];
  if (uncertain > doubts.length) lines.push("The command stria undo --dry-run names all of them.");
  const paragraphs = lines.map((line) => h("p", line));
  return notice("warning", paragraphs);
}

function withheldNotice(withheld) {
  const text = `The ACL grants of ${count(withheld, "object")} are withheld, because they may have been revoked since.`;
  return notice("warning", text);
}

function archivedNotice(archived) {
  const text = `A rollback does not undo archiving, which affects ${count(archived, "unchanged object")}.`;
  return notice("warning", text);
}

const statusLine = () => h("p.muted", { role: "status" });

function showNotice(title, content) {
  openDialog(title, (close) => [content, actions(button("Done", close, { kind: "primary" }))]);
}

function reportUndo(title, { withheld }) {
  if (withheld === 0) return toast(title);
  showNotice(title, withheldNotice(withheld));
}

function confirmUndo(task, preview, reload) {
  const { restored, deleted, uncertain, withheld, changes, doubts, isReversible, precedesWindow } = preview;
  const { snapshot } = task;
  if (restored + deleted + uncertain === 0) {
    if (preview.archived > 0) return showNotice("Nothing to restore", archivedNotice(preview.archived));
    if (preview.unchanged === 0 && task.prefix) return toast(`No key starts with ${task.prefix}.`);
    return toast(snapshot ? "Nothing differs from the snapshot." : "Nothing has changed since that time.");
  }
  const [status, destination, safetyName] = [statusLine(), destinationOf(task), timedName("before-undo")];
  const text =
    `This restores ${count(restored, "object")} and deletes ${count(deleted, "object")} in ${destination}. ` +
    (isReversible ? "The bucket keeps what is replaced, so you can undo it. " : "") +
    "Keep this dialog open; if it is interrupted, start it again.";
  let hasSafetySnapshot = false;
  const submit = async ({ takesSnapshot }) => {
    if (takesSnapshot && !hasSafetySnapshot) {
      await createSnapshot(destination, safetyName).catch((error) => {
        throw new Error(`Nothing was changed, because the snapshot could not be taken. ${error.message}`);
      });
      hasSafetySnapshot = true;
    }
    return undo({ ...task, isDryRun: false }, status).finally(reload);
  };
  const [title, label, done] = snapshot
    ? [`Restore from ${snapshot.name}?`, "Restore", "Restored"]
    : [`Roll back to ${time(task.toMs)}?`, "Roll back", "Rolled back"];
  const safetyHint = `The snapshot ${safetyName} keeps what this replaces or deletes, which is otherwise lost.`;
  confirmDialog(
    { title, text, label, submit, then: (counts) => reportUndo(done, counts) },
    changeList(changes, restored + deleted),
    precedesWindow && notice("warning", "That time precedes the undelete window, so only existing versions count."),
    uncertain > 0 && doubtNotice(uncertain, doubts),
    withheld > 0 && withheldNotice(withheld),
    preview.archived > 0 && archivedNotice(preview.archived),
    !isReversible && checkbox("takesSnapshot", "Take a snapshot first", true, safetyHint),
    status,
  );
}

/** Asks for the rest of a task, shows what would change, and carries it out after a confirmation. */
function previewDialog({ title, given, reload }, ...fields) {
  const status = statusLine();
  const submit = async ({ to, into, ...values }) => {
    const toMs = to && new Date(to).getTime();
    if (toMs > nowMs()) throw new Error("Choose a time in the past.");
    const task = { ...given, ...values, toMs, into: into === given.bucket ? undefined : into, isDryRun: true };
    const counts = await undo(task, status).catch((error) => {
      throw error.code === "WiderAccess" ? new Error(`${error.message} To go on, allow wider access.`) : error;
    });
    return { task, counts };
  };
  formDialog(
    { title, label: "Preview", submit, then: ({ task, counts }) => confirmUndo(task, counts, reload) },
    fields,
    field("into", "Into bucket", { value: given.bucket, required: true, hint: "This bucket, or another that exists." }),
    checkbox(
      "allowsWiderAccess",
      "Allow wider access",
      false,
      "Restore ACL grants, and go on even if tags or a bucket policy could let more people read the objects.",
    ),
    status,
  );
}

const prefixField = (value) => field("prefix", "Prefix", { value, hint: "Optional. Other keys stay as they are." });

/** Rolls back to a time, from the bucket's versions or its undelete window. */
export function undoDialog(bucket, prefix, reload) {
  previewDialog(
    { title: "Undo changes", given: { bucket }, reload },
    field("to", "Roll back to", { type: "datetime-local", step: 1, required: true, hint: "In your local time." }),
    prefixField(prefix),
  );
}

/** Restores the keys with a prefix from a snapshot, or with `isOneKey` only the key `prefix`. */
export function restoreDialog({ bucket, snapshot, prefix = "", isOneKey = false }, reload = () => {}) {
  const subject = isOneKey ? ["This restores ", h("code", prefix)] : "This restores the objects";
  const additions = isOneKey ? "." : ". In the same bucket, it also deletes those that were added since.";
  previewDialog(
    { title: `Restore from ${snapshot.name}`, given: { bucket, snapshot, prefix, isOneKey }, reload },
    h("p", subject, ` as of ${time(snapshot.created_ms)}`, additions),
    snapshot.is_damaged && notice("warning", "This snapshot is damaged, so it may lack objects that existed then."),
    !isOneKey && prefixField(prefix),
  );
}
