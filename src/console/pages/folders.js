// Downloads and moves whole folders, one object at a time.

import { encodeKey, presignedUrl, s3 } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { field, formDialog } from "../lib/form.js";
import { count } from "../lib/format.js";
import { tarArchive, tarEntry } from "../lib/tar.js";
import { ENCRYPTION_HEADERS, head } from "./object.js";
import { fileName, listPage } from "./objects.js";

const DOWNLOAD_SECONDS = 300;

/** Runs `action` on each object below `prefix`. It shows its progress in `status`, and stops if that is closed. */
async function forEachObject(bucket, prefix, status, action) {
  let done = 0;
  for (let next = {}; next;) {
    const page = await listPage(bucket, false, { prefix, ...next });
    for (const entry of page.entries) {
      if (!status.isConnected) throw new Error("The dialog was closed.");
      await action(entry).catch((error) => {
        throw new Error(`${entry.key}: ${error.message}`);
      });
      fill(status, `${count(++done, "object")} done.`);
    }
    next = page.next;
  }
}

/** Escapes whatever could lead out of the directory in which an archive is unpacked. */
function safePath(path, size) {
  const encoded = (letter) => `%${letter.charCodeAt(0).toString(16).padStart(2, "0")}`;
  const escape = (name) => name.replace(/[\\\0]|^\.(?=\.?$)|%(?=2e|5c|00|25|$)/g, encoded);
  const isDirectory = path.endsWith("/") && size === 0;
  const names = (isDirectory ? path.slice(0, -1) : path).split("/").map((name) => escape(name) || "%");
  return names.join("/") + (isDirectory ? "/" : "");
}

async function fetchObject(target) {
  // The browser would decompress an object that has a content encoding.
  const url = presignedUrl(target, DOWNLOAD_SECONDS, { "response-content-encoding": "identity" });
  const response = await fetch(url);
  if (!response.ok) throw new Error(`The server has responded with ${response.status} ${response.statusText}.`);
  return response.blob();
}

export function downloadFolderDialog(bucket, prefix) {
  const [name, status] = [fileName(prefix), h("p.muted", { role: "status" })];
  const submit = async () => {
    const parts = [];
    await forEachObject(bucket, prefix, status, async ({ key, modified }) => {
      const blob = await fetchObject({ bucket, key });
      parts.push(...tarEntry(safePath(`${name}/${key.slice(prefix.length)}`, blob.size), blob, Date.parse(modified)));
    });
    const url = URL.createObjectURL(tarArchive(parts));
    h("a", { href: url, download: `${name}.tar` }).click();
    setTimeout(() => URL.revokeObjectURL(url), 1000 * DOWNLOAD_SECONDS);
  };
  const text = `The browser collects all objects, and then saves them as ${name}.tar. Keep this dialog open.`;
  formDialog({ title: `Download ${name}`, label: "Download", submit }, h("p", text), status);
}

/** Copies an object and deletes its source. It replaces nothing, and keeps a source that has changed. */
async function moveObject(bucket, key, newKey) {
  const source = await head({ bucket, key });
  // A copy takes neither of these from its source.
  const repeated = [...ENCRYPTION_HEADERS, "x-amz-storage-class"].filter((name) => source[name]);
  const headers = {
    ...Object.fromEntries(repeated.map((name) => [name, source[name]])),
    "x-amz-copy-source": `${bucket}/${encodeKey(key)}`,
    "x-amz-copy-source-if-match": source.etag,
    "if-none-match": "*",
  };
  const copy = await s3("PUT", { bucket, key: newKey }, { headers }).catch((error) => {
    throw error.status === 412 ? new Error(`${newKey} exists already, or the object has just changed.`) : error;
  });
  if (!copy.ETag) throw new Error("The copy has failed.");
  await s3("DELETE", { bucket, key }, { headers: { "if-match": source.etag } });
}

export function moveFolderDialog(bucket, prefix, reload) {
  const status = h("p.muted", { role: "status" });
  const submit = ({ path }) => {
    const target = path.replace(/\/*$/, "/").replace(/^\/+/, "");
    if (target.startsWith(prefix)) throw new Error("A folder cannot move into itself.");
    const move = ({ key }) => moveObject(bucket, key, target + key.slice(prefix.length));
    return forEachObject(bucket, prefix, status, move).finally(reload);
  };
  const text = "Each object is copied and then deleted. Old versions and ACLs do not move, and nothing is overwritten.";
  formDialog(
    { title: `Move ${fileName(prefix)}`, label: "Move", submit, done: "Moved" },
    h("p", text),
    field("path", "New path", { value: prefix, required: true }),
    status,
  );
}
