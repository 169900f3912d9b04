// Verifies a ledger's proofs: inclusion as in RFC 9162, and checkpoints as C2SP signed notes.

import { concat, fromBase64, sha256, toBase64, toBytes, toHex } from "./sha256.js";

const KEY_ID_BYTES = 4;

/** Returns the root hash, in base64, that an inclusion proof leads to; null if it is malformed. */
export function rootOfProof(leaf, index, size, proof) {
  const parent = (left, right) => sha256(concat([1], left, right));
  const siblings = proof.map(fromBase64);
  let hash = sha256(concat([0], leaf));
  let position = BigInt(index);
  let last = BigInt(size) - 1n;
  if (position > last) return null;
  for (; last > 0n; position >>= 1n, last >>= 1n) {
    const isRightChild = position % 2n === 1n;
    // The last node of a level moves up unchanged if it has no sibling.
    if (!isRightChild && position === last) continue;
    const sibling = siblings.shift();
    if (!sibling) return null;
    hash = isRightChild ? parent(sibling, hash) : parent(hash, sibling);
  }
  return siblings.length === 0 ? toBase64(hash) : null;
}

export function parseCheckpoint(note) {
  const end = note.lastIndexOf("\n\n") + 1;
  const text = note.slice(0, end);
  const [origin, size, root] = text.split("\n");
  return { text, origin, size, root, signatures: note.slice(end).trim().split("\n") };
}

/** Whether `vkey` has signed the checkpoint; null if this browser cannot verify Ed25519 here. */
export async function isSignedBy(checkpoint, vkey) {
  const [, name, keyId, encodedKey] = vkey.trim().match(/^([^+]+)\+([0-9a-f]{8})\+([\w+/]{44})$/) ?? [];
  if (name !== checkpoint.origin) return false;
  const signature = checkpoint.signatures
    .filter((line) => line.startsWith(`— ${name} `))
    .map((line) => fromBase64(line.split(" ")[2]))
    .find((bytes) => toHex(bytes.slice(0, KEY_ID_BYTES)) === keyId);
  if (!signature) return false;
  const key = await crypto.subtle
    ?.importKey("raw", fromBase64(encodedKey).slice(1), "Ed25519", false, ["verify"])
    .catch(() => null);
  if (!key) return null;
  return crypto.subtle.verify("Ed25519", key, signature.slice(KEY_ID_BYTES), toBytes(checkpoint.text));
}

/** Parses `stria-ledger/v1 put|delete KEY SIZE SHA256_HEX UNIX_MS`. */
export function parseLeaf(leaf) {
  const [, operation, key, size, digest, ms] = leaf.trimEnd().split(" ");
  return { operation, key: decodeURIComponent(key), size: Number(size), digest, ms: Number(ms) };
}
