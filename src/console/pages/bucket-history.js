// The history of a bucket: its undelete window, its snapshots and their schedule, and their space.

import { services } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { checkbox, confirmDialog, field, fieldRow, form, formDialog } from "../lib/form.js";
import { bytes, count, number, time } from "../lib/format.js";
import { createSnapshot, deleteSnapshot, loadHistory, setWindow, timedName } from "../lib/history.js";
import {
  actions,
  badge,
  button,
  card,
  empty,
  iconButton,
  muted,
  namedLink,
  panel,
  table,
  tile,
  toast,
} from "../lib/widgets.js";
import { bucketHeader } from "./buckets.js";
import { restoreDialog, undoDialog } from "./undo.js";

/** The units of a window's length, from the largest. */
const UNITS = [
  { seconds: 86_400, name: "day", label: "Days" },
  { seconds: 3600, name: "hour", label: "Hours" },
  { seconds: 60, name: "minute", label: "Minutes" },
  { seconds: 1, name: "second", label: "Seconds" },
];
const PERIODS = { hourly: "Hourly", daily: "Daily", weekly: "Weekly" };

const unitOf = (seconds) => UNITS.find((unit) => seconds % unit.seconds === 0);
const windowLength = (seconds) => count(seconds / unitOf(seconds).seconds, unitOf(seconds).name);

/** @param {Schemas["HistoryStatus"]} history */
function summary({ window, window_start_ms: startMs, snapshots, usage }) {
  const newest = snapshots.at(-1);
  return h(
    "div.tiles.three",
    tile(
      "Undelete window",
      window.seconds ? windowLength(window.seconds) : "Off",
      startMs && muted(`reaches back to ${time(startMs)}`),
    ),
    tile("Snapshots", number(snapshots.length), newest && muted(`last taken ${time(newest.created_ms)}`)),
    tile(
      "Space held",
      usage ? bytes(usage.bytes) : "Unknown",
      !usage && muted("while some drives do not respond"),
      usage?.objects > 0 && muted(`by ${count(usage.objects, "overwritten or deleted object")}`),
    ),
  );
}

/** @param {Schemas["HistoryStatus"]} history */
function snapshotsCard({ bucket, snapshots }, reload) {
  const remove = ({ name }) =>
    confirmDialog({
      title: `Delete ${name}?`,
      text: "Objects that only this snapshot has are removed permanently.",
      submit: () => deleteSnapshot(bucket, name),
      then: reload,
      done: "Snapshot deleted",
    });
  const describe = ({ name, is_scheduled: isScheduled, is_damaged: isDamaged }) =>
    h(
      "div.inline",
      namedLink("history", name, ["buckets", bucket, "snapshots", name]),
      isScheduled && badge("Scheduled"),
      isDamaged && badge("Damaged", "bad"),
    );
  const controls = (snapshot) =>
    actions(
      button("Restore", () => restoreDialog({ bucket, snapshot }, reload)),
      iconButton(`Delete ${snapshot.name}`, "trash", () => remove(snapshot)),
    );
  const columns = [
    ["Name", describe],
    ["Taken", (snapshot) => time(snapshot.created_ms), "number optional"],
    ["", controls, "controls"],
  ];
  const none = empty("history", "No snapshots yet", "A snapshot keeps the bucket as it is now, and copies nothing.");
  const hasDamage = snapshots.some((snapshot) => snapshot.is_damaged);
  const subtitle = hasDamage && "A disaster recovery may have lost objects of the damaged snapshots.";
  return card({ title: "Snapshots", subtitle }, table(columns, snapshots.toReversed(), none));
}

/** @param {Schemas["HistoryStatus"]} history */
function windowForm({ bucket, window }, reload) {
  const submit = ({ period, unit, evicts }) => {
    const seconds = period * unit;
    const save = async () => {
      await setWindow(bucket, seconds, evicts && seconds > 0);
      toast("Undelete window saved");
      await reload();
    };
    if (seconds >= window.seconds) return save();
    const title = seconds ? "Shorten the undelete window?" : "Turn the undelete window off?";
    const when = seconds ? ` more than ${windowLength(seconds)} ago` : "";
    const text = `Whatever was overwritten or deleted${when} is removed permanently, unless a snapshot has it.`;
    confirmDialog({ title, text, label: seconds ? "Shorten" : "Turn off", submit: save });
  };
  const unit = unitOf(window.seconds).seconds;
  return form(
    { submit },
    fieldRow(
      field("period", "Length", { type: "number", min: 0, placeholder: "Off", value: window.seconds / unit || "" }),
      field("unit", "Unit", { options: UNITS.map(({ seconds, label }) => [seconds, label]), value: unit }),
    ),
    checkbox(
      "evicts",
      "Evict history when the store is full",
      window.evicts_when_full,
      "Otherwise, writes are refused. Only the operator may turn this on.",
    ),
  );
}

/** @param {Schemas["HistoryStatus"]} history */
function scheduleForm({ bucket, schedule }, reload) {
  const submit = (values) => {
    const json = Object.fromEntries(Object.keys(PERIODS).map((period) => [period, Number(values[period])]));
    const save = async () => {
      await services("PUT", "/-/v1/history/{bucket}/schedule", { params: { bucket }, json });
      toast("Schedule saved");
      await reload();
    };
    // A period that ends keeps its snapshots.
    const isLower = (period) => json[period] > 0 && json[period] < schedule[period];
    if (!Object.keys(PERIODS).some(isLower)) return save();
    const text = "The next scheduled snapshot removes the oldest ones permanently, if there are more than the new count.";
    confirmDialog({ title: "Keep fewer snapshots?", text, label: "Keep fewer", submit: save });
  };
  const fields = Object.entries(PERIODS).map(([period, label]) =>
    field(period, label, { type: "number", min: 0, max: 256, placeholder: "None", value: schedule[period] || "" }),
  );
  return form({ submit }, fieldRow(fields));
}

export function bucketHistoryPage({ path: [bucket] }) {
  const setting = (title, subtitle, content) => h("div.setting", card({ title, subtitle }, content));
  const content = panel(async (reload) => {
    const history = await loadHistory(bucket);
    return [
      summary(history),
      snapshotsCard(history, reload),
      setting(
        "Undelete window",
        "Keeps whatever is overwritten or deleted for this long, so that you can undo it.",
        windowForm(history, reload),
      ),
      setting(
        "Schedule",
        "Takes snapshots, keeps this many of each kind, and deletes older ones. Days begin at midnight in UTC.",
        scheduleForm(history, reload),
      ),
    ];
  });
  const submit = ({ name }) => createSnapshot(bucket, name);
  const takeSnapshot = () =>
    formDialog(
      { title: "Take snapshot", label: "Take snapshot", submit, then: content.reload, done: "Snapshot taken" },
      field("name", "Name", {
        value: timedName("manual"),
        required: true,
        maxlength: 48,
        pattern: "[a-z0-9]+(-[a-z0-9]+)*",
        hint: "Up to 48 lowercase letters, digits and single dashes",
      }),
    );
  const buttons = [
    button("Undo changes", () => undoDialog(bucket, "", content.reload)),
    button("Take snapshot", takeSnapshot, { kind: "primary", icon: "plus" }),
  ];
  return [bucketHeader(bucket, "History", buttons), content];
}
