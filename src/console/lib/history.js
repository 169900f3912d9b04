// The requests about the undelete window and the snapshots of a bucket that several pages make.

import { services } from "./api.js";
import { nowMs } from "./session.js";

export const loadHistory = (bucket) => services("GET", "/-/v1/history/{bucket}", { params: { bucket } });

export function setWindow(bucket, seconds, evictsWhenFull = false) {
  const json = { seconds, evicts_when_full: evictsWhenFull };
  return services("PUT", "/-/v1/history/{bucket}/window", { params: { bucket }, json });
}

export function createSnapshot(bucket, name) {
  return services("PUT", "/-/v1/snapshots/{bucket}/{name}", { params: { bucket, name } });
}

export function deleteSnapshot(bucket, name) {
  return services("DELETE", "/-/v1/snapshots/{bucket}/{name}", { params: { bucket, name } });
}

/** Returns a name for a snapshot that ends in the time in UTC, such as `manual-20270105-120000`. */
export function timedName(start) {
  return `${start}-${new Date(nowMs()).toISOString().slice(0, 19).replace(/[-:]/g, "").replace("T", "-")}`;
}

/** Ends the schedule and the window of a bucket, and deletes its snapshots. */
export async function discardHistory(bucket) {
  await services("PUT", "/-/v1/history/{bucket}/schedule", { params: { bucket }, json: {} });
  for (const { name } of (await loadHistory(bucket)).snapshots) await deleteSnapshot(bucket, name);
  await setWindow(bucket, 0);
}
