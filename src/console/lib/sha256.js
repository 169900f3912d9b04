// SHA-256 (FIPS 180-4), HMAC (RFC 2104) and byte encodings.
//
// Browsers offer WebCrypto only on HTTPS and loopback origins, and signing must also work on a
// plain HTTP address in a private network.

const BLOCK_BYTES = 64;

const PRIMES = [];
for (let number = 2; PRIMES.length < 64; number++) {
  if (PRIMES.every((prime) => number % prime !== 0)) PRIMES.push(number);
}

/** Returns the first 32 fractional bits of a root. `Math.cbrt` need not be exact enough. */
function rootBits(number, degree) {
  const scaled = BigInt(number) << (32n * degree);
  let root = 0n;
  for (let bit = 1n << 40n; bit > 0n; bit >>= 1n) {
    if ((root | bit) ** degree <= scaled) root |= bit;
  }
  return Number(BigInt.asIntN(32, root));
}

const INITIAL_STATE = Int32Array.from(PRIMES.slice(0, 8), (prime) => rootBits(prime, 2n));
const ROUND_CONSTANTS = Int32Array.from(PRIMES, (prime) => rootBits(prime, 3n));
const schedule = new Int32Array(64);

const rotate = (word, bits) => (word >>> bits) | (word << (32 - bits));

function compress(state, view, offset) {
  for (let i = 0; i < 16; i++) schedule[i] = view.getInt32(offset + 4 * i);
  for (let i = 16; i < 64; i++) {
    const early = schedule[i - 15];
    const late = schedule[i - 2];
    const sigma0 = rotate(early, 7) ^ rotate(early, 18) ^ (early >>> 3);
    const sigma1 = rotate(late, 17) ^ rotate(late, 19) ^ (late >>> 10);
    schedule[i] = schedule[i - 16] + sigma0 + schedule[i - 7] + sigma1;
  }
  let [a, b, c, d, e, f, g, h] = state;
  for (let i = 0; i < 64; i++) {
    const sum1 = rotate(e, 6) ^ rotate(e, 11) ^ rotate(e, 25);
    const sum0 = rotate(a, 2) ^ rotate(a, 13) ^ rotate(a, 22);
    const first = (h + sum1 + ((e & f) ^ (~e & g)) + ROUND_CONSTANTS[i] + schedule[i]) | 0;
    const second = (sum0 + ((a & b) ^ (a & c) ^ (b & c))) | 0;
    h = g;
    g = f;
    f = e;
    e = (d + first) | 0;
    d = c;
    c = b;
    b = a;
    a = (first + second) | 0;
  }
  [a, b, c, d, e, f, g, h].forEach((word, i) => (state[i] += word));
}

const viewOf = (bytes) => new DataView(bytes.buffer, bytes.byteOffset, bytes.length);

/** Hashes bytes, or a string as UTF-8. */
export function sha256(data) {
  const bytes = toBytes(data);
  const state = INITIAL_STATE.slice();
  const restBytes = bytes.length % BLOCK_BYTES;
  const tail = new Uint8Array(restBytes < BLOCK_BYTES - 8 ? BLOCK_BYTES : 2 * BLOCK_BYTES);
  tail.set(bytes.subarray(bytes.length - restBytes));
  tail[restBytes] = 0x80;
  viewOf(tail).setBigUint64(tail.length - 8, BigInt(bytes.length) * 8n);
  for (const view of [viewOf(bytes), viewOf(tail)]) {
    for (let offset = 0; offset + BLOCK_BYTES <= view.byteLength; offset += BLOCK_BYTES) {
      compress(state, view, offset);
    }
  }
  const digest = new Uint8Array(32);
  state.forEach((word, i) => viewOf(digest).setInt32(4 * i, word));
  return digest;
}

/** Hashes a request body, with WebCrypto if it is available. */
export async function hashBody(bytes) {
  return crypto.subtle ? new Uint8Array(await crypto.subtle.digest("SHA-256", bytes)) : sha256(bytes);
}

export function hmac(key, message) {
  const keyBytes = toBytes(key);
  const block = new Uint8Array(BLOCK_BYTES);
  block.set(keyBytes.length > BLOCK_BYTES ? sha256(keyBytes) : keyBytes);
  const padded = (pad) => block.map((byte) => byte ^ pad);
  return sha256(concat(padded(0x5c), sha256(concat(padded(0x36), message))));
}

export function toBytes(data) {
  return typeof data === "string" ? new TextEncoder().encode(data) : data;
}

export function concat(...parts) {
  return Uint8Array.from(parts.flatMap((part) => [...toBytes(part)]));
}

export const toHex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
export const toBase64 = (bytes) => btoa(String.fromCharCode(...bytes));
export const fromBase64 = (text) => Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));
export const randomHex = (length) => toHex(crypto.getRandomValues(new Uint8Array(length)));
