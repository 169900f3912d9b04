// The upload queue and its tray. Uploads continue while the user visits other pages.
//
// At most `FILES_AT_ONCE * PARTS_AT_ONCE` parts are in memory. Each is signed with its SHA-256, so
// the server rejects a part that was corrupted on the way.

import { s3, s3Request } from "./api.js";
import { fill, h, sleep } from "./dom.js";
import { bytes, count } from "./format.js";
import { session } from "./session.js";
import { iconButton, meter } from "./widgets.js";

const PART_BYTES_MIN = 8 << 20;
const PARTS_MAX = 10_000;
const FILES_AT_ONCE = 2;
const PARTS_AT_ONCE = 2;
const ATTEMPTS_MAX = 4;
/** The number of finished uploads that the tray keeps listing. */
const FINISHED_SHOWN = 20;

const waiting = [];
const running = new Set();
let totals = { done: 0, failed: 0 };

const heading = h("h2", { role: "status" });
const rows = h("ul");
const closeButton = iconButton("Cancel and close uploads", "close", closeTray);

export const uploadTray = h(
  "section.uploads",
  { "aria-label": "Uploads", hidden: true },
  h("header", heading, closeButton),
  rows,
);

/** Dispatches `idle` whenever the queue has become empty. */
export const uploadEvents = new EventTarget();

addEventListener("beforeunload", (event) => {
  if (session && running.size > 0) event.preventDefault();
});

function closeTray() {
  waiting.length = 0;
  running.forEach((controller) => controller.abort());
  totals = { done: 0, failed: 0 };
  fill(rows);
  uploadTray.hidden = true;
}

async function withRetries(request) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await request();
    } catch (error) {
      if (attempt === ATTEMPTS_MAX || ![0, 500, 502, 503, 504].includes(error?.status)) throw error;
      await sleep(500 * 2 ** attempt);
    }
  }
}

async function putBlob(target, blob, options) {
  const body = new Uint8Array(await blob.arrayBuffer());
  return withRetries(() => s3Request("PUT", target, { ...options, body }));
}

async function putInParts(target, file, { headers, signal, onProgress }) {
  const partBytes = Math.max(PART_BYTES_MIN, Math.ceil(file.size / PARTS_MAX));
  const { UploadId: uploadId } = await s3("POST", target, { query: { uploads: "" }, headers });
  const failed = new AbortController();
  const parts = [];
  let sentBytes = 0;
  const sendParts = async () => {
    while (parts.length * partBytes < file.size) {
      const blob = file.slice(parts.length * partBytes, (parts.length + 1) * partBytes);
      const part = { PartNumber: parts.length + 1 };
      parts.push(part);
      let reportedBytes = 0;
      const response = await putBlob(target, blob, {
        query: { uploadId, partNumber: part.PartNumber },
        signal: AbortSignal.any([signal, failed.signal]),
        onProgress: (loaded) => {
          onProgress((sentBytes += loaded - reportedBytes));
          reportedBytes = loaded;
        },
      });
      part.ETag = response.getResponseHeader("etag");
    }
  };
  try {
    await Promise.all(Array.from({ length: PARTS_AT_ONCE }, sendParts));
    const xml = ["CompleteMultipartUpload", { Part: parts }];
    await withRetries(() => s3("POST", target, { query: { uploadId }, xml, hasChecksum: false, signal }));
  } catch (error) {
    failed.abort();
    // If this fails too, the parts remain until a lifecycle rule removes them.
    await s3("DELETE", target, { query: { uploadId } }).catch(() => {});
    throw error;
  }
}

async function upload({ bucket, key, file }, controller) {
  const bar = meter(`Progress of ${file.name}`, 0);
  const status = h("small", bytes(file.size));
  const cancel = iconButton(`Cancel ${file.name}`, "close", () => controller.abort());
  const row = h("li", h("div", h("span", { title: key }, file.name), bar, status), cancel);
  rows.prepend(row);
  const onProgress = (sentBytes) => {
    bar.value = sentBytes / file.size;
    fill(status, `${bytes(sentBytes)} of ${bytes(file.size)}`);
  };
  const headers = { "content-type": file.type || "application/octet-stream" };
  const put = file.size > PART_BYTES_MIN ? putInParts : putBlob;
  try {
    await put({ bucket, key }, file, { headers, signal: controller.signal, onProgress });
    totals.done++;
    row.className = "done";
    fill(status, bytes(file.size));
  } catch (error) {
    if (!controller.signal.aborted) totals.failed++;
    row.className = "failed";
    fill(status, controller.signal.aborted ? "Canceled" : error.message);
  }
  bar.remove();
  cancel.remove();
  rows.querySelectorAll(".done")[FINISHED_SHOWN]?.remove();
}

function startWaiting() {
  while (running.size < FILES_AT_ONCE && waiting.length > 0) {
    const controller = new AbortController();
    running.add(controller);
    upload(waiting.shift(), controller).then(() => {
      running.delete(controller);
      startWaiting();
    });
  }
  const left = running.size + waiting.length;
  const summary = left > 0 ? `Uploading ${count(left, "file")}` : `Uploaded ${count(totals.done, "file")}`;
  fill(heading, summary, totals.failed > 0 && `, ${totals.failed} failed`);
  closeButton.title = closeButton.ariaLabel = left > 0 ? "Cancel all uploads" : "Close uploads";
  if (left === 0) uploadEvents.dispatchEvent(new Event("idle"));
}

/** Queues uploads of `{ bucket, key, file }`. */
export function enqueueUploads(uploads) {
  uploads.forEach((entry) => waiting.push(entry));
  uploadTray.hidden = false;
  startWaiting();
}

async function filesBelow(entry) {
  const call = (method) => new Promise((resolve, reject) => method(resolve, reject));
  if (entry.isFile) return [{ path: entry.fullPath.slice(1), file: await call(entry.file.bind(entry)) }];
  const reader = entry.createReader();
  const found = [];
  for (;;) {
    const batch = await call(reader.readEntries.bind(reader));
    if (batch.length === 0) return found.flat();
    found.push(...(await Promise.all(batch.map(filesBelow))));
  }
}

/** Returns `{ path, file }` for each file that was dropped, including those in folders. */
export async function droppedFiles(transfer) {
  const items = [...transfer.items].filter((item) => item.kind === "file");
  const found = items.map((item) => {
    const [entry, file] = [item.webkitGetAsEntry(), item.getAsFile()];
    return entry?.isDirectory ? filesBelow(entry) : [{ path: file.name, file }];
  });
  return (await Promise.all(found)).flat();
}
