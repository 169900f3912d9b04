// Writes archives in the pax format of POSIX.1-2001, which limits neither names nor sizes.
//
// The result is a list of blob parts, so the contents are never read and can stay on disk.

import { toBytes } from "./sha256.js";

const BLOCK_BYTES = 512;

const padding = (size) => new Uint8Array((BLOCK_BYTES - (size % BLOCK_BYTES)) % BLOCK_BYTES);

/** Returns a ustar header. Its name and any size from 8 GiB on come from the pax header before it. */
function header(type, size, modifiedS) {
  const block = new Uint8Array(BLOCK_BYTES);
  const put = (offset, text) => block.set(toBytes(text), offset);
  const octal = (offset, digits, value) => put(offset, value.toString(8).padStart(digits, "0"));
  put(0, "entry");
  octal(100, 7, type === "5" ? 0o755 : 0o644);
  octal(108, 7, 0);
  octal(116, 7, 0);
  octal(124, 11, size < 8 ** 11 ? size : 0);
  octal(136, 11, modifiedS);
  put(148, `${" ".repeat(8)}${type}`);
  put(257, "ustar\u000000");
  const checksum = block.reduce((sum, byte) => sum + byte, 0);
  put(148, `${checksum.toString(8).padStart(6, "0")}\0`);
  return block;
}

/** Returns a pax record, whose length includes the digits of the length. */
function record(name, value) {
  const rest = ` ${name}=${value}\n`;
  const bytes = toBytes(rest).length;
  return `${bytes + String(bytes + String(bytes).length).length}${rest}`;
}

/** Returns the parts of one file, or of a directory if `path` ends with a slash. */
export function tarEntry(path, blob, modifiedMs) {
  const modifiedS = Math.floor(modifiedMs / 1000);
  const records = toBytes(record("path", path) + record("size", blob.size));
  const extension = [header("x", records.length, modifiedS), records, padding(records.length)];
  return [...extension, header(path.endsWith("/") ? "5" : "0", blob.size, modifiedS), blob, padding(blob.size)];
}

export function tarArchive(parts) {
  return new Blob([...parts, new Uint8Array(2 * BLOCK_BYTES)], { type: "application/x-tar" });
}
